package app

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/client"
)

// ClientOptions returns the client options that the global flags select.
func (a *App) ClientOptions() client.Options {
	return client.Options{Timeout: a.Settings.RequestTimeout, CacheDir: client.DefaultCacheDir(), Now: a.Now, OnWait: a.noteWait}
}

// noteWait tells the user that the command is waiting for a server to become reachable.
func (a *App) noteWait(err error, limit time.Duration) {
	if a.Progress {
		fmt.Fprint(a.Err, ClearLine) // ShowElapsed may have drawn an unfinished line
	}
	a.Note("waiting up to %s for a server: %s", limit.Round(time.Second), Printable(err.Error()))
}

// Connect returns a client for the selected context. If ZTCTL_TOKEN is set and the user did not
// name a context, the method logs in with that token instead.
func (a *App) Connect() (*client.Client, error) {
	a.Connected = true
	if a.Settings.Token != "" && a.Settings.Context == "" {
		x, err := a.environmentLogin()
		if err != nil {
			return nil, err
		}
		c, err := client.New(x, a.ClientOptions())
		return c, a.HintExpired(err)
	}
	path, err := a.Settings.ContextsFile()
	if err != nil {
		return nil, err
	}
	c, err := client.Open(path, a.Settings.Context, a.ClientOptions())
	return c, a.HintExpired(a.explainContextError(path, err))
}

// NeedsLogin reports whether Connect would have to log in.
func (a *App) NeedsLogin() bool {
	return a.Settings.Token != "" && a.Settings.Context == "" && a.loggedIn.Name == ""
}

// WithClient calls f with a client for the selected context. It then renews the credential if
// renewal is due, and closes the client.
func (a *App) WithClient(f func(*client.Client) error) error {
	c, err := a.Connect()
	if err != nil {
		return err
	}
	defer c.Close()
	defer a.renewCredential(c)
	if a.Streaming {
		a.WarnOfNames(a.Running, nil)
	}
	return f(c)
}

// renewCredential renews the credential in the contexts file if renewal is due. A failed renewal
// does not fail the command, because the next command tries again.
func (a *App) renewCredential(c *client.Client) {
	if renewed, err := c.Renew(context.Background()); renewed != nil && err != nil {
		a.Note("the credential was renewed but could not be saved: %v", err)
	}
}

// Deadline returns a context that expires after --request-timeout.
func (a *App) Deadline(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, a.Settings.RequestTimeout)
}

// Call invokes a client method and converts any failure to a user-facing error.
func Call[Req, Resp any](ctx context.Context, a *App, method func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) (Resp, error) {
	resp, err := method(ctx, req)
	return resp, a.ExplainError(err)
}

// NoteUnreachable prints a note for each server whose reports are missing from a response.
func (a *App) NoteUnreachable(servers []string) {
	for _, s := range servers {
		a.Note("server %s did not respond, so reports from its proxies are missing", Printable(s))
	}
}
