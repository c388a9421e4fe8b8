package rpc

// Moves the session to a new password before the old one ends.

import (
	"context"
	"time"
)

const (
	// No event of a file system covers all ways to replace a file, so it is read this often.
	readInterval = 2 * time.Second
	// No other login joins one that tries a new password, so it is given up sooner.
	switchTimeout = 15 * time.Second
)

// FollowPasswordFile calls afterRead regularly until Close, for as long as the session's user has a password file.
func (c *Cluster) FollowPasswordFile(afterRead func()) {
	var reported string
	for {
		passwords := c.sessionLogin().login.source()
		if !passwords.CanChange() || Pause(c.closed, readInterval) != nil {
			return
		}
		passwords.Refresh()
		trouble := passwords.Trouble()
		if trouble != "" && trouble != reported {
			c.options.Warn("password_file", trouble)
		}
		reported = trouble
		afterRead()
	}
}

// HasNewPassword reports whether the session should log in and attach again.
func (c *Cluster) HasNewPassword() bool {
	own := c.sessionLogin()
	if own.token == nil {
		return false
	}
	l := own.login
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.token == own.token {
		l.hasSwitched = false
	}
	return l.hasSwitched || l.passwords.IsSwitchDue()
}

func (c *Cluster) sessionLogin() sessionLogin {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.session
}

// switchPassword tries the new password of the file, if that is due. A failure leaves the token, and a refusal passes.
func (l *login) switchPassword(ctx context.Context, conn *conn) *Error {
	passwords := l.source()
	line, isDue := passwords.ForSwitch()
	if !isDue {
		return nil
	}
	ctx, cancel := context.WithTimeoutCause(ctx, switchTimeout, ErrSilent)
	defer cancel()
	failure := l.tryLines(ctx, conn, passwords, line)
	if failure != nil && failure.refusesPassword() {
		return unsent(failure.Endpoint, errPassingRefusal)
	}
	return failure
}
