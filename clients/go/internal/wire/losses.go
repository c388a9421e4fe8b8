package wire

// ReportLossesMethod records released holds as lost.
const ReportLossesMethod = "/holdfast.v1.Losses/Report"

// A GiveUpCause is why a client has ended a hold by its own clock.
type GiveUpCause uint64

// The values of LostHold.Cause.
const (
	GaveUpUnconfirmed GiveUpCause = 1
	GaveUpWatchdog    GiveUpCause = 2
)

// A LostHold is one name of such a hold.
type LostHold struct {
	Name  string
	Token int64
	Cause GiveUpCause
}

// EncodeReportLosses returns a ReportLossesRequest.
func EncodeReportLosses(holds []LostHold) []byte {
	var request encoder
	for _, hold := range holds {
		request = request.message(1, encoder{}.string(1, hold.Name).uint(2, uint64(hold.Token)).uint(3, uint64(hold.Cause)))
	}
	return request
}
