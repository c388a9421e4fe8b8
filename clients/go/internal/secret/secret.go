// Package secret decides what an error may show of a setting, which could be a secret in the wrong place.
//
// A password cannot be recognized. So a value is shown only if it evidently is what its option takes.
package secret

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"unicode"
)

var (
	// known matches PEM, PEM or DER in base64, a JWT, and a login in a URL.
	known = regexp.MustCompile(`-----BEGIN|\b(LS0t[\w+/]{56}|M[IHCE][\w+/]{58})|\beyJ[\w-]*\.[\w-]+\.|://.*@`)
	path  = regexp.MustCompile(`^(\.{0,2}/|~/|\\|[A-Za-z]:[\\/])|\.(pem|crt|cer|key|txt|ya?ml|json|conf|env|db)$`)
)

// IsKnown reports whether text contains a kind of secret that can be recognized.
func IsKnown(text string) bool {
	return known.MatchString(text)
}

// IsPath reports whether the value of an option that takes a file may be shown.
func IsPath(text string) bool {
	folder, _ := filepath.Split(text)
	isPlausible := path.MatchString(text) || exists(folder)
	return exists(text) || isPlausible && !strings.ContainsFunc(text, unicode.IsControl) && !IsKnown(text)
}

// ShownPath returns the quoted value of an option that takes a file, or a hint in its place.
func ShownPath(text string) string {
	if IsPath(text) {
		return strconv.Quote(text)
	}
	return "[not shown: a relative path that does not exist, or the content of a file instead of its path]"
}

// ShownURL returns a malformed endpoint without its query. Without a scheme, it may be NAME:PASSWORD.
func ShownURL(text string) string {
	if !strings.Contains(text, "://") {
		return "[not shown]"
	}
	if query := strings.IndexAny(text, "?#"); query >= 0 {
		text = text[:query]
	}
	return strconv.Quote(text)
}

// Scrub returns an error of package os whose path may be shown. It matches the same errors as before.
func Scrub(err error) error {
	var failure *fs.PathError
	if !errors.As(err, &failure) || IsPath(failure.Path) {
		return err
	}
	return &fs.PathError{Op: failure.Op, Path: ShownPath(failure.Path), Err: failure.Err}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
