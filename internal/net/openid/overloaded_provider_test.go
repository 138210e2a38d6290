package openid

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
)

type handlerTransport http.HandlerFunc

func (h handlerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	h(w, r.Clone(r.Context()))
	return w.Result(), nil
}

func TestOverloadedProvider(t *testing.T) {
	for _, tt := range []struct {
		pauses []string // of the responses with status 429, after which the provider recovers
		want   []int    // the times of the requests, in seconds
		status int
	}{
		{[]string{"60", "100"}, []int{0, 60, 160}, 200},
		{[]string{"86400"}, []int{0, 300}, 200},
		{[]string{"200", "200"}, []int{0, 200}, 429},
		{[]string{"1", "1", "1", "1", "1", "1"}, []int{0, 1, 2, 3, 4, 5}, 429},
		{[]string{""}, []int{0}, 429},
	} {
		synctest.Test(t, func(t *testing.T) {
			var got []int
			start, told := time.Now(), 0
			client := patientClient(handlerTransport(func(w http.ResponseWriter, r *http.Request) {
				if got = append(got, int(time.Since(start).Seconds())); r.FormValue("code") != "c" {
					w.WriteHeader(http.StatusBadRequest)
				} else if len(got) <= len(tt.pauses) {
					w.Header().Set("Retry-After", tt.pauses[len(got)-1])
					w.WriteHeader(http.StatusTooManyRequests)
				}
			}), func(string) { told++ })
			resp, err := client.PostForm("https://idp.example/token", url.Values{"code": {"c"}})
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			if !cmp.Equal(got, tt.want) || resp.StatusCode != tt.status || told != len(got)-1 {
				t.Errorf("pauses %q: got requests at %v, status %d and %d notes, want requests at %v, status %d and a note for each pause",
					tt.pauses, got, resp.StatusCode, told, tt.want, tt.status)
			}
		})
	}
}
