package rpc

import (
	"errors"
	"os"
	"runtime/debug"
	"strings"
)

// checkHTTP2 fails if a setting of the runtime turns the HTTP/2 of net/http off, which would look like an outage.
func checkHTTP2() error {
	// The variable overrides the settings of the build, and the last mention counts.
	var value string
	for setting := range strings.SplitSeq(builtGODEBUG()+","+os.Getenv("GODEBUG"), ",") {
		if given, ok := strings.CutPrefix(setting, "http2client="); ok {
			value = given
		}
	}
	if value == "0" {
		return errors.New("GODEBUG has http2client=0, but gRPC needs HTTP/2: " +
			"remove the setting, and limit other clients to HTTP/1 by their Transport.Protocols")
	}
	return nil
}

// builtGODEBUG returns the settings from go.mod and from //go:debug lines.
func builtGODEBUG() string {
	if build, ok := debug.ReadBuildInfo(); ok {
		for _, setting := range build.Settings {
			if setting.Key == "DefaultGODEBUG" {
				return setting.Value
			}
		}
	}
	return ""
}
