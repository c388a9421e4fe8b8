package holdfast

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"holdfast.invalid/holdfast/internal/password"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/secret"
)

const (
	maxOwnerBytes = 256
	// defaultTTL is asked for if the Config has none. The cluster may grant more.
	defaultTTL = 10 * time.Second
	maxTTL     = 365 * 24 * time.Hour
)

// A Config describes a cluster and a client's session. Every field is optional.
type Config struct {
	// Endpoints are HOST:PORT, http://HOST:PORT or https://HOST:PORT. List every member. The default is
	// 127.0.0.1:2379, and the default port 2379. Without a scheme, https is used if one of the four TLS fields is set.
	Endpoints []string
	// ListedOrder tries the endpoints and their addresses in their order. By default the order is random, so that
	// clients spread over the members.
	ListedOrder bool

	// CACert, Cert and Key are the paths of PEM files: the CAs to trust instead of the system's, and this
	// client's certificate and key. They are read again for each connection.
	CACert, Cert, Key string
	// TLS has further settings, which the files override.
	TLS *tls.Config `json:"-"`

	// User and Password are used to authenticate, and again whenever the auth token expires.
	User     string
	Password string `json:"-"`
	// PasswordFile is the path of a file whose first line is used instead of Password. It is reread for each authentication
	// and every 2 s, so the password can change while locks are held. A pipe is read only once.
	PasswordFile string

	// Owner is shown to other clients and to operators. The default is PROGRAM[PID]@HOST.
	Owner string
	// TTL is how long the locks of a crashed process stay taken. A shorter one loses locks in shorter outages.
	// It is rounded up to seconds, and to the cluster's minimum. By default the cluster chooses it: 30 s, or the
	// --holdfast-default-session-ttl of its members.
	TTL time.Duration
	// Grace is how long before the lease can expire the work is cancelled. It is at most half of the TTL, and by
	// default a fifth of the one that the cluster has granted.
	Grace time.Duration
	// Watchdog, if set, is how long work under a lock may run without calling [Held.Progress]. Overdue work loses
	// that lock. If it then neither returns nor reports progress for a TTL, or for this time if that is longer, the lock is freed.
	Watchdog time.Duration

	// DialTimeout limits each attempt to open a TCP connection to a member. The default is 2 s.
	DialTimeout time.Duration
	// Timeout is how long calls that do not wait for a lock keep trying members. The default is 5 s.
	Timeout time.Duration

	// Logger gets the client's events, each with its name in the attribute "event". Without one, lost locks and
	// mistakes such as a stray endpoint go to [slog.Default], and the rest nowhere.
	Logger *slog.Logger `json:"-"`
	// OnLock is called when a lock is requested, when the wait has ended, and when the hold has ended. It serves traces
	// and metrics, and can supply the label of each request: see [LockEvent].
	//
	// It runs on the goroutine that requests or releases the lock, so calls can be concurrent. ctx is that of the request,
	// and may have ended. A slow hook delays its caller, which may hold the lock already, but never a renewal. A panic
	// changes nothing for the request, and is logged as the warning "hook", at most once a minute.
	OnLock func(ctx context.Context, event *LockEvent) `json:"-"`

	// err is what FromEnv could not parse.
	err error
}

// FromEnv returns the Config in etcdctl's variables: ETCDCTL_ENDPOINTS, _CACERT, _CERT, _KEY, _USER (NAME or
// NAME:PASSWORD), _PASSWORD, _INSECURE_TRANSPORT, _INSECURE_SKIP_TLS_VERIFY, _DIAL_TIMEOUT and _COMMAND_TIMEOUT.
// HOLDFAST_ENDPOINT_ORDER is listed or random, and HOLDFAST_PASSWORD_FILE is the PasswordFile.
// [Connect] reports malformed values.
func FromEnv() Config {
	config := Config{
		Endpoints:    strings.Fields(strings.ReplaceAll(os.Getenv("ETCDCTL_ENDPOINTS"), ",", " ")),
		CACert:       os.Getenv("ETCDCTL_CACERT"),
		Cert:         os.Getenv("ETCDCTL_CERT"),
		Key:          os.Getenv("ETCDCTL_KEY"),
		User:         os.Getenv("ETCDCTL_USER"),
		Password:     os.Getenv("ETCDCTL_PASSWORD"),
		PasswordFile: os.Getenv("HOLDFAST_PASSWORD_FILE"),
	}
	if config.Password == "" {
		config.User, config.Password, _ = strings.Cut(config.User, ":")
	}
	config.DialTimeout = variable("ETCDCTL_DIAL_TIMEOUT", 0, parseDuration, &config.err)
	config.Timeout = variable("ETCDCTL_COMMAND_TIMEOUT", 0, parseDuration, &config.err)
	config.ListedOrder = variable("HOLDFAST_ENDPOINT_ORDER", false, parseOrder, &config.err)
	skipVerify := variable("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", false, parseBool, &config.err)
	if plain := variable("ETCDCTL_INSECURE_TRANSPORT", true, parseBool, &config.err); skipVerify || !plain {
		config.TLS = &tls.Config{InsecureSkipVerify: skipVerify}
	}
	return config
}

// The errors of these three leave the text out, because a variable may have been given a secret.

func parseDuration(text string) (time.Duration, error) {
	duration, err := time.ParseDuration(text)
	if err != nil {
		return 0, errors.New("write a duration such as 5s")
	}
	return duration, nil
}

func parseBool(text string) (bool, error) {
	value, err := strconv.ParseBool(text)
	if err != nil {
		return false, errors.New("write true or false")
	}
	return value, nil
}

func parseOrder(text string) (isListed bool, err error) {
	if text != "listed" && text != "random" {
		return false, errors.New("write listed or random")
	}
	return text == "listed", nil
}

func variable[T any](name string, unset T, parse func(string) (T, error), failure *error) T {
	text := os.Getenv(name)
	if text == "" {
		return unset
	}
	value, err := parse(text)
	if err != nil {
		*failure = fmt.Errorf("%s: %w", name, err)
	}
	return value
}

// Format prints the Config for every verb, without its credentials, and without what may be a secret in another
// field.
func (c Config) Format(state fmt.State, verb rune) {
	type fields Config
	const hidden = "(hidden)"
	for _, login := range []*string{&c.User, &c.Password} {
		if *login != "" {
			*login = hidden
		}
	}
	for _, file := range []*string{&c.CACert, &c.Cert, &c.Key, &c.PasswordFile} {
		if *file != "" && !secret.IsPath(*file) {
			*file = hidden
		}
	}
	if slices.ContainsFunc(c.Endpoints, rpc.IsMalformed) {
		c.Endpoints = []string{hidden}
	}
	fmt.Fprintf(state, fmt.FormatString(state, verb), fields(c))
}

// completed returns the Config with its defaults, except for TTL and Grace, which depend on the cluster.
func (c Config) completed() (Config, error) {
	switch {
	case c.err != nil:
		return c, c.err
	case min(c.TTL, c.Grace, c.Watchdog, c.DialTimeout, c.Timeout) < 0:
		return c, errors.New("a duration in the Config is negative")
	case c.TTL != 0 && (c.TTL < time.Second || c.TTL > maxTTL):
		return c, fmt.Errorf("the TTL is %v, but must be between a second and a year", c.TTL)
	case len(c.Owner) > maxOwnerBytes || !utf8.ValidString(c.Owner):
		return c, fmt.Errorf("the owner must be UTF-8 of at most %d bytes", maxOwnerBytes)
	case c.User != "" && c.Password == "" && c.PasswordFile == "":
		return c, errors.New("the user has no password: set ETCDCTL_PASSWORD or HOLDFAST_PASSWORD_FILE, or their fields in the Config")
	case c.User != "" && c.Password != "" && c.PasswordFile != "":
		return c, errors.New("PasswordFile or HOLDFAST_PASSWORD_FILE conflicts with a password: set only one")
	case !utf8.ValidString(c.User) || !utf8.ValidString(c.Password):
		return c, errors.New("the user and the password must be UTF-8")
	}
	if len(c.Endpoints) == 0 {
		c.Endpoints = []string{"127.0.0.1:2379"}
	}
	c.Owner = cmp.Or(c.Owner, defaultOwner())
	c.TTL = (c.TTL + time.Second - 1).Truncate(time.Second)
	c.DialTimeout = cmp.Or(c.DialTimeout, 2*time.Second)
	c.Timeout = cmp.Or(c.Timeout, 5*time.Second)
	if c.Grace > c.askedTTL()/2 {
		return c, fmt.Errorf("a grace of %v needs a TTL of at least twice as much, not %v", c.Grace, c.askedTTL())
	}
	return c, nil
}

func (c Config) askedTTL() time.Duration {
	return cmp.Or(c.TTL, defaultTTL)
}

func (c Config) passwords() (*password.Source, error) {
	if c.User == "" || c.PasswordFile == "" {
		return password.Fixed(c.Password), nil
	}
	return password.FromFile(c.PasswordFile)
}

// patience is how long the start and an inquiry wait for an address to name its cluster.
func (c Config) patience() time.Duration {
	return max(c.Timeout/5*2, 2*time.Second)
}

func defaultOwner() string {
	owner := fmt.Sprintf("[%d]", os.Getpid())
	if len(os.Args) > 0 {
		owner = filepath.Base(os.Args[0]) + owner
	}
	if host, err := os.Hostname(); err == nil {
		owner += "@" + host
	}
	return strings.ToValidUTF8(owner[:min(len(owner), maxOwnerBytes)], "")
}
