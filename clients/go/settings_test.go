package holdfast

import (
	"fmt"
	"strings"
	"testing"

	"holdfast.invalid/holdfast/internal/rpc"
)

func TestASecretInAnotherSettingIsNotShown(t *testing.T) {
	const part = "hunter2"
	endpoints := []string{"https://127.0.0.1:1"}
	for _, secret := range []string{"app:" + part, "-----BEGIN PRIVATE KEY-----\n" + part, "eyJhbGciOiJub25lIn0." + part + "."} {
		configs := []Config{
			{Endpoints: []string{secret}},
			{Endpoints: []string{"https://127.0.0.1:1/?token=" + part}},
			{Endpoints: endpoints, CACert: secret},
			{Endpoints: endpoints, Cert: secret, Key: "settings_test.go"},
			{Endpoints: endpoints, Cert: "settings_test.go", Key: secret},
			{Endpoints: endpoints, User: secret},
			{Endpoints: endpoints, User: "app", PasswordFile: secret},
		}
		for _, name := range []string{"DIAL_TIMEOUT", "COMMAND_TIMEOUT", "INSECURE_TRANSPORT", "INSECURE_SKIP_TLS_VERIFY"} {
			t.Setenv("ETCDCTL_"+name, secret)
			configs = append(configs, FromEnv())
			t.Setenv("ETCDCTL_"+name, "")
		}
		for _, config := range configs {
			_, err := NewClient(config)
			is(t, err, ErrInvalid)
			if text := fmt.Sprintf("%v %+v %#v", err, config, &config); strings.Contains(text, part) {
				t.Error(text)
			}
		}
	}
}

func TestAHostIsNotTakenForAToken(t *testing.T) {
	if rpc.IsMalformed("surveyJobs.prod.invalid:2379") {
		t.Error("the endpoint is refused")
	}
}

func TestAnEndpointWithoutAPortHasThatOfAMember(t *testing.T) {
	for given, want := range map[string]string{
		"a.invalid":         "http://a.invalid:2379",
		"https://[::1]":     "https://[::1]:2379",
		"https://[::1]:443": "https://[::1]:443",
	} {
		// This connects to nothing.
		cluster, err := rpc.New(rpc.Options{Endpoints: []string{given}})
		if is(t, err, nil); cluster.Endpoint(0) != want {
			t.Errorf("%s has become %s", given, cluster.Endpoint(0))
		}
	}
}

func TestARuntimeWithoutHTTP2IsNamedAtOnce(t *testing.T) {
	member := startMember(t, nil)
	t.Setenv("GODEBUG", "http2client=1,http2client=0,http2debug=0")
	_, err := Connect(t.Context(), Config{Endpoints: []string{member.URL}})
	if is(t, err, ErrInvalid); !strings.Contains(err.Error(), "http2client=0") {
		t.Error(err)
	}
	t.Setenv("GODEBUG", "http2client=0,http2client=1")
	member.connect(t, patient)
}
