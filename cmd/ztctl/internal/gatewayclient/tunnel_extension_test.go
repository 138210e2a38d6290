package gatewayclient

import (
	"encoding/base64"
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
	soon := time.Now().Add(5 * time.Minute)
	for name, tt := range map[string]struct {
		header   map[string]string
		statuses []int // the responses to the first requests for an extension
		messages []string
	}{
		"released gateway": {nil, nil, []string{"cannot extend connections, so reconnect", "until its operator upgrades it"}},
		"other instances":  {map[string]string{logintoken.TunnelKeyHeader: "key"}, []int{421, 404, 404}, []string{"write a newer token to job.jwt", "was extended"}},
		"no servers":       {map[string]string{logintoken.TunnelKeyHeader: "key"}, []int{503, 503}, []string{"its token expires", "keeps trying", "was extended"}},
		"approval": {
			map[string]string{logintoken.TunnelKeyHeader: "key", logintoken.AccessEndsHeader: soon.Format(time.RFC3339)},
			nil,
			[]string{"ends at " + clock(soon) + ", when your access ends"},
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
					io.WriteString(w, "{}")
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
			later := time.Now().Add(time.Hour).Unix()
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
				expires.Store(later)
			}
			if input.Close(); <-ended != nil {
				t.Error("the tunnel was interrupted")
			}
		})
	}
}
