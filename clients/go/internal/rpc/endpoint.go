package rpc

import (
	"bytes"
	"cmp"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"

	"holdfast.invalid/holdfast/internal/secret"
)

const defaultPort = "2379"

// minRSABits is the limit of members, commands and the other libraries. Go itself accepts shorter keys.
const minRSABits = 2048

// TLS has the settings for https endpoints.
type TLS struct {
	// Base is copied for each connection. It may be nil.
	Base *tls.Config
	// The PEM files are read for each connection, so that renewed certificates are used.
	CACert, Cert, Key string
}

// readPEM drops a byte order mark, behind which package pem would skip the first block.
func readPEM(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	return bytes.TrimPrefix(content, []byte("\uFEFF")), err
}

func (t TLS) identity() (tls.Certificate, error) {
	chain, chainErr := readPEM(t.Cert)
	key, keyErr := readPEM(t.Key)
	if err := cmp.Or(chainErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	identity, err := tls.X509KeyPair(chain, key)
	if err != nil {
		err = fmt.Errorf("%q and %q are not an unencrypted PEM pair: %w", t.Cert, t.Key, err)
	}
	return identity, err
}

func (t TLS) config(host string) (*tls.Config, error) {
	config := &tls.Config{}
	if t.Base != nil {
		config = t.Base.Clone()
	}
	config.NextProtos = []string{"h2"}
	if config.ServerName == "" {
		config.ServerName = host
	}
	if t.CACert != "" {
		pem, err := readPEM(t.CACert)
		if err != nil {
			return nil, fmt.Errorf("cannot read the trusted CAs (CACert): %w", secret.Scrub(err))
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%q has no certificate in PEM format", t.CACert)
		}
	}
	if (t.Cert == "") != (t.Key == "") {
		return nil, errors.New("a client certificate and its key must be set together")
	}
	if t.Cert != "" {
		identity, err := t.identity()
		if err != nil {
			return nil, fmt.Errorf("cannot load the client certificate (Cert, Key): %w", secret.Scrub(err))
		}
		config.Certificates = []tls.Certificate{identity}
	}
	applicationCheck := config.VerifyConnection
	config.VerifyConnection = func(state tls.ConnectionState) error {
		// With InsecureSkipVerify there are no chains.
		if len(state.VerifiedChains) > 0 && !slices.ContainsFunc(state.VerifiedChains, hasLongKeys) {
			return fmt.Errorf("the certificate of the member or of its CA has an RSA key of less than %d bits: replace it", minRSABits)
		}
		if applicationCheck != nil {
			return applicationCheck(state)
		}
		return nil
	}
	return config, nil
}

func hasLongKeys(chain []*x509.Certificate) bool {
	return !slices.ContainsFunc(chain, func(certificate *x509.Certificate) bool {
		key, isRSA := certificate.PublicKey.(*rsa.PublicKey)
		return isRSA && key.N.BitLen() < minRSABits
	})
}

// IsMalformed reports whether an endpoint would be refused.
func IsMalformed(endpoint string) bool {
	_, err := parseEndpoint(endpoint, 1, TLS{})
	return err != nil
}

// parseEndpoint returns the URL of a member. As in etcdctl, any TLS setting makes https the default scheme.
func parseEndpoint(endpoint string, position int, settings TLS) (*url.URL, error) {
	endpoint = strings.TrimSpace(endpoint)
	if strings.Contains(endpoint, "@") {
		return nil, errors.New("an endpoint must not contain credentials: set the user and the password instead")
	}
	if secret.IsKnown(endpoint) {
		return nil, errors.New("an endpoint is a key or a token: pass HOST:PORT")
	}
	full := endpoint
	if !strings.Contains(endpoint, "://") {
		full = "http://" + endpoint
		if settings != (TLS{}) {
			full = "https://" + endpoint
		}
	}
	malformed := fmt.Errorf("the endpoint %s is not HOST:PORT, http://HOST:PORT or https://HOST:PORT (number %d of the list)",
		secret.ShownURL(endpoint), position)
	parsed, err := url.Parse(strings.TrimSuffix(full, "/"))
	if err != nil || parsed.Scheme != "http" && parsed.Scheme != "https" {
		return nil, malformed
	}
	_, err = strconv.ParseUint(parsed.Port(), 10, 16)
	if parsed.Hostname() == "" || parsed.Port() != "" && err != nil || parsed.Path != "" || parsed.RawQuery != "" {
		return nil, malformed
	}
	return &url.URL{Scheme: parsed.Scheme, Host: net.JoinHostPort(parsed.Hostname(), cmp.Or(parsed.Port(), defaultPort))}, nil
}
