package holdfast

import (
	"fmt"
	"os"
)

// noteForReap leaves the session's lease, or none for 0, to `holdfast reap`, which frees it when this process has ended.
// The folder's path leads through a descriptor, so it exists only in a process whose end reap can prove.
//
// It needs mu. No work runs while the lease changes, so a slow disk delays no stop.
func (s *session) noteForReap(lease int64) {
	before := s.notedLease
	if s.notedLease = lease; lease == before {
		return
	}
	folder := os.Getenv("HOLDFAST_REAP")
	if folder != "" && before != 0 {
		// A note that stays only costs reap a call.
		_ = os.Remove(fmt.Sprintf("%s/%x", folder, before))
	}
	if folder != "" && lease != 0 {
		if err := os.WriteFile(fmt.Sprintf("%s/%x", folder, lease), nil, 0o600); err != nil {
			const text = "holdfast reap cannot free this process's locks, which must inherit the descriptor in HOLDFAST_REAP"
			s.events.warn("reap", text, "error", err)
		}
	}
}
