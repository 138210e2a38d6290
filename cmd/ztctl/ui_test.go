package main

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// runningUI is a "ztctl ui" command that runs in the background.
type runningUI struct {
	URL, Address, Token string // the command's output
	t                   *testing.T
	interrupt           func() (code int)
}

// startUI runs "ztctl ui" on a free port. The browse parameter is the app's browser, which may be nil.
func startUI(t *testing.T, config string, browse func(string) error) *runningUI {
	ctx, cancel := context.WithCancel(t.Context())
	var out, errs sink
	a, code := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now, Browse: browse}}, make(chan int, 1)
	go func() {
		code <- a.main(ctx, []string{"ui", "--listen", "127.0.0.1:0", "-o", "json", "--config", config}, nil)
	}()
	ui := &runningUI{t: t, interrupt: func() int { cancel(); return <-code }}
	mesh.Until(t, "the console runs", func() bool { return strings.Contains(errs.String(), "Ctrl-C") || len(code) > 0 })
	if err := json.Unmarshal([]byte(out.String()), ui); err != nil {
		t.Fatalf("%v: %s%s", err, &out, &errs)
	}
	return ui
}

// call sends a request to the console. It uses POST if there is a body.
func (ui *runningUI) call(target, body string) (status int, response string) {
	ui.t.Helper()
	req := must(http.NewRequestWithContext(ui.t.Context(), http.MethodGet, "http://"+ui.Address+target, strings.NewReader(body)))
	if body != "" {
		req.Method = http.MethodPost
	}
	req.Header.Set("Authorization", "Bearer "+ui.Token)
	resp, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Do(req)
	if err != nil { // the server closes the connection if a handler panics
		ui.t.Errorf("%s: %v", target, err)
		return 0, ""
	}
	defer resp.Body.Close()
	return resp.StatusCode, string(must(io.ReadAll(resp.Body)))
}

func TestUI(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Submit(deniedSpec)
	config, opened := m.Contexts(m.Servers[0]), make(chan string, 1)
	ui := startUI(t, config, func(url string) error { opened <- url; return nil })
	if ui.URL != "http://"+ui.Address+"/#token="+ui.Token {
		t.Errorf("the output is %+v", ui)
	}

	// The browser's command line must not contain the token, and other users must not be able to read the file.
	file := strings.TrimPrefix(<-opened, "file://")
	if strings.Contains(file, ui.Token) || must(os.Stat(file)).Mode().Perm() != 0o600 || !strings.Contains(string(must(os.ReadFile(file))), ui.URL) {
		t.Errorf("the browser opened %s", file)
	}
	if status, page := ui.call("/map", ""); status != http.StatusOK || !strings.Contains(page, "<script") {
		t.Errorf("the page has the status %d: %s", status, page)
	}
	_, check := ui.call("/console/v1/check", `{"question": "what-can", "caller": "shop/web"}`)
	if !strings.Contains(check, "ztctl what-can shop/web --context ") || !strings.Contains(check, " --config ") {
		t.Errorf("the command in %s does not select the same cluster", check)
	}
	if code := ui.interrupt(); code != app.ExitOK {
		t.Errorf("exit code %d after Ctrl-C", code)
	}
	if _, err := os.Stat(file); err == nil {
		t.Errorf("%s was not removed", file)
	}

	for address, want := range map[string]string{"0.0.0.0:0": "ssh -L", ":0": "ssh -L", "7480": "HOST:PORT"} {
		var out sink
		a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &out, Now: time.Now}}
		if code := a.main(t.Context(), []string{"ui", "--listen", address, "--config", config}, nil); code != app.ExitError || !strings.Contains(out.String(), want) {
			t.Errorf("--listen %s: exit code %d: %s", address, code, &out)
		}
	}
}
