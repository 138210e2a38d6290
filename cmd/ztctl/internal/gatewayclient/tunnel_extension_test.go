package gatewayclient

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// TestKeep checks the messages about a tunnel whose token expires in nine minutes, and is then replaced.
func TestKeep(t *testing.T) {
	t.Parallel()
	soon, later := time.Now().Add(5*time.Minute), time.Now().Add(time.Hour)
	key := map[string]string{logintoken.TunnelKeyHeader: "key"}
	approved := map[string]string{logintoken.TunnelKeyHeader: "key", logintoken.AccessEndsHeader: soon.Format(time.RFC3339)}
	for name, tt := range map[string]struct {
		header     map[string]string
		statuses   []int     // the responses to the first requests for an extension
		accessEnds time.Time // in the other responses
		messages   []string
	}{
		"released gateway": {messages: []string{"cannot extend connections, so reconnect", "until its operator upgrades it"}},
		"other instances":  {header: key, statuses: []int{421, 404, 404}, messages: []string{"write a newer token to job.jwt", "was extended"}},
		"no servers":       {header: key, statuses: []int{503, 503}, messages: []string{"its token expires", "keeps trying", "was extended"}},
		"approval":         {header: approved, accessEnds: soon, messages: []string{"ends at " + clock(soon) + ", when your access ends", "still ends at"}},
		"second approval": {
			header: approved, accessEnds: soon.Add(time.Hour / 2), messages: []string{"its token expires", "was extended until " + clock(soon.Add(time.Hour/2))},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var requests atomic.Int32
			c := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodConnect {
					for name, value := range tt.header {
						w.Header().Set(name, value)
					}
					http.NewResponseController(w).Flush()
					io.Copy(io.Discard, r.Body)
				} else if n := int(requests.Add(1)); n <= len(tt.statuses) {
					w.WriteHeader(tt.statuses[n-1])
				} else {
					json.NewEncoder(w).Encode(logintoken.ExtendResponse{AccessEnds: tt.accessEnds})
				}
			})
			var expires atomic.Int64
			expires.Store(time.Now().Add(9 * time.Minute).Unix())
			c.BearerFile, c.Bearer = "job.jwt", func() (string, error) {
				return "a." + base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, `{"iss": "i", "exp": %d}`, expires.Load())) + ".c", nil
			}
			messages := make(chan string, 10)
			c.User.Notify = func(text string) { messages <- text }
			tunnel, err := c.Open(t.Context(), Target{Host: "db.shop.mesh"})
			if err != nil {
				t.Fatal(err)
			}
			in, input := io.Pipe()
			ended := make(chan error, 1)
			go func() { ended <- tunnel.Pipe(t.Context(), in, io.Discard) }()
			for _, want := range tt.messages {
				select {
				case got := <-messages:
					if !strings.Contains(got, want) {
						t.Fatalf("got the message %q, want %q", got, want)
					}
				case err := <-ended:
					t.Fatalf("the tunnel has ended with %v, want the message %q", err, want)
				case <-time.After(time.Minute):
					t.Fatalf("got no message, want %q", want)
				}
				expires.Store(later.Unix())
			}
			if input.Close(); <-ended != nil {
				t.Error("the tunnel was interrupted")
			}
		})
	}
}

// TestLostExtension checks that a tunnel presents the same token again if the response to an extension is lost.
func TestLostExtension(t *testing.T) {
	t.Parallel()
	var exchanges atomic.Int32
	presented := make(chan string, 2)
	c := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case logintoken.CLIExchangePath:
			json.NewEncoder(w).Encode(Login{Token: fmt.Sprint("token.", exchanges.Add(1), ".c"), Expires: time.Now().Add(time.Hour)})
		case logintoken.CLIExtendPath:
			var req logintoken.ExtendRequest
			json.NewDecoder(r.Body).Decode(&req)
			presented <- req.Token
			w.WriteHeader(http.StatusServiceUnavailable)
		default:
			http.NewResponseController(w).Flush()
			io.Copy(io.Discard, r.Body)
		}
	})
	c.User.Notify = func(string) {}
	login := Login{Token: "a.b.c", Expires: time.Now().Add(time.Hour)}
	if err := write(c.Store.loginFile(c.Gateway), login); err != nil {
		t.Fatal(err)
	}
	tunnel, err := c.Open(t.Context(), Target{Host: "db.shop.mesh"})
	if err != nil {
		t.Fatal(err)
	}
	defer tunnel.Close()
	k := &keeper{Tunnel: tunnel, key: "key"}
	for range 2 {
		k.report(login, k.extend(t.Context(), login))
	}
	if len(presented) != 2 {
		t.Fatalf("the gateway got %d requests for an extension, want 2", len(presented))
	}
	if first, second := <-presented, <-presented; first != second {
		t.Errorf("the tunnel presented %q and then %q, want the same token", first, second)
	}
}
