package password

// The format of a password file.

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"
)

// Only maxBytes of a file are read, because a wrong path may lead to a huge one. A member uses 72 bytes.
const maxBytes = 64 << 10

// descriptors name open files, whose numbers may later belong to other files.
var descriptors = []string{"/dev/stdin", "/dev/fd/", "/proc/"}

// lastingPath returns the absolute path of a file that can be read again, and otherwise "". Links stay in it, because a
// secret store may replace them.
func lastingPath(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil {
		return "", err
	}
	isDescriptor := slices.ContainsFunc(descriptors, func(it string) bool { return strings.HasPrefix(path, it) })
	if isDescriptor || !info.Mode().IsRegular() {
		return "", nil
	}
	if filepath.IsAbs(path) {
		return path, nil
	}
	// filepath.Abs would drop a link that ".." follows.
	folder, err := os.Getwd()
	return folder + string(filepath.Separator) + path, err
}

// read returns the first line, without its line break.
func read(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	data, err := io.ReadAll(io.LimitReader(file, maxBytes))
	if err != nil {
		return "", err
	}
	line := string(data)
	if end := strings.IndexAny(line, "\r\n"); end >= 0 {
		line = line[:end]
	} else if len(data) == maxBytes {
		return "", errors.New("its first line is too long; check that this is the right file")
	}
	switch line = strings.TrimPrefix(line, "\uFEFF"); {
	case !utf8.ValidString(line):
		return "", errors.New("its first line is not valid UTF-8; save the file in UTF-8")
	// UTF-16 without a byte order mark is often valid UTF-8, and would become a wrong password.
	case strings.ContainsRune(line, 0):
		return "", errors.New("its first line has a NUL character; save the file in UTF-8")
	case line == "":
		return "", errors.New("its first line is empty; put the password there")
	}
	return line, nil
}
