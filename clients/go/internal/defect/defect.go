// Package defect has the deliberate defects that the conformance suite must find, and the jumps of its clock.
// Without the build tag "conformance", its functions return constants and the compiler removes the defects.
package defect

// The defects of tests/clients/README.md in the repository.
const (
	UntilFromAnswer    = "until-from-answer"
	LeaveBeforeReturn  = "leave-before-return"
	CancelWithoutLeave = "cancel-without-leave"
	IgnoreSilence      = "ignore-silence"
	KeepRefusedToken   = "keep-refused-token"
	IgnoreWatchdog     = "ignore-watchdog"
)
