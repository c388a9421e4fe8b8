//go:build linux

package clock

import (
	"syscall"
	"time"
	"unsafe"
)

const clockBoottime = 7

// Some sandboxes do not have CLOCK_BOOTTIME.
var _, bootErrno = boottime()

// Now returns the time since an arbitrary start. It never decreases.
func Now() time.Duration {
	if bootErrno != 0 {
		return estimated()
	}
	now, errno := boottime()
	if errno != 0 {
		panic("holdfast: CLOCK_BOOTTIME has stopped working: " + errno.Error())
	}
	return now
}

func boottime() (time.Duration, syscall.Errno) {
	var now syscall.Timespec
	_, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0)
	return time.Duration(now.Nano()), errno
}
