package main

import (
	"fmt"
	"html"
	"net/http"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

const homePage = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>Demo shop</title>
<style>:root { color-scheme: light dark; font: 1rem/1.5 system-ui, sans-serif; max-width: 36rem; margin: 4rem auto; }</style>
<h1>Hello, %s</h1>
<p>This application has no login code. It reads your address from the header <code>%s</code>.</p>
<p id="stream">The event stream is opening.</p>
<p><a href="%s" target="_blank">Log out in another tab</a>, and watch the stream end.</p>
<script>
const events = new EventSource("/events"), stream = document.getElementById("stream");
events.onmessage = ({ data }) => { stream.textContent = "The event stream has been open for " + data + " s."; };
events.onerror = () => { events.close(); stream.textContent = "The event stream has ended."; };
</script>
</html>
`

// website returns the application of shop/web. It greets the user, and serves an event stream that it never ends.
func website() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/html; charset=utf-8")
		fmt.Fprintf(w, homePage, html.EscapeString(r.Header.Get(logintoken.EmailHeader)), logintoken.EmailHeader, logintoken.LogoutPath)
	})
	mux.HandleFunc("GET /events", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		for seconds := 0; ; seconds++ {
			fmt.Fprintf(w, "data: %d\n\n", seconds)
			if http.NewResponseController(w).Flush() != nil || wait.Sleep(r.Context(), time.Second) != nil {
				return
			}
		}
	})
	return mux
}
