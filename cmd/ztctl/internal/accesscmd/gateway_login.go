package accesscmd

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/net/http/httpproxy"
	"golang.org/x/term"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/gatewayclient"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// gatewayOptions are the flags of the commands that call an EdgeGateway instead of the admin port.
type gatewayOptions struct {
	address, caFile string
	noBrowser       bool
}

func (o *gatewayOptions) addressFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&o.address, "gateway", "", "login `HOST` of the gateway, optionally with a port")
	cmd.Flags().StringVar(&o.caFile, "ca-file", "", "`FILE` with the CA certificates of a gateway that has no public certificate")
}

func (o *gatewayOptions) flags(cmd *cobra.Command) {
	o.addressFlags(cmd)
	cmd.Flags().BoolVar(&o.noBrowser, "no-browser", false, "log in to the gateway with a browser on another machine, and paste the code")
}

// gatewayStore returns the directory for gateway logins. It does not depend on --config, because a contexts file may
// be shared or read-only.
func gatewayStore() (gatewayclient.Store, error) {
	contexts, err := client.DefaultContextsFile()
	if err != nil {
		return "", fmt.Errorf("cannot find a directory for the gateway's login: %w", err)
	}
	return gatewayclient.Store(filepath.Join(filepath.Dir(contexts), "gateways")), nil
}

// usesOnlyGateway reports whether the user has selected a gateway before and has no admin credential.
func (a runner) usesOnlyGateway() bool {
	var saved gatewayclient.Settings
	if store, err := gatewayStore(); err == nil {
		saved, _ = store.Settings() // a command that uses the gateway reports the error
	}
	return cmp.Or(a.Settings.Gateway, saved.Gateway) != "" && a.lacksContext()
}

// lacksContext reports whether the user has no admin credential at all.
func (a runner) lacksContext() bool {
	if a.Settings.Token != "" || a.Settings.Context != "" {
		return false
	}
	_, err := a.CurrentContext()
	none, ok := errors.AsType[*client.NoContextError](err)
	return ok && (none.FileMissing || none.FileEmpty)
}

// gateway is the client for the selected gateway.
type gateway struct {
	*gatewayclient.Client
	// remember saves the flags for later commands. Call it after a request has succeeded, so that a typo is not saved.
	remember func()
}

var errNoGateway = errors.New("no gateway is selected")

// openGateway returns a client for the gateway that the flag, the environment or an earlier command selects.
func (a runner) openGateway(o gatewayOptions) (*gateway, error) {
	store, storeErr := gatewayStore() // a machine with a bearer token may have no home directory
	var saved gatewayclient.Settings
	var err error
	if storeErr == nil {
		if saved, err = store.Settings(); err != nil {
			return nil, err
		}
	}
	name := cmp.Or(o.address, a.Settings.Gateway, saved.Gateway)
	if name == "" {
		return nil, cli.WithHint(errNoGateway,
			"pass the gateway's login host once, as in --gateway login.corp.example, or set %s", app.EnvName("gateway"))
	}
	c := &gatewayclient.Client{Store: store, Proxy: httpproxy.FromEnvironment().ProxyFunc(), Timeout: a.Settings.RequestTimeout}
	if c.Gateway, err = gatewayclient.ParseAddress(name); err != nil {
		return nil, err
	}
	name = c.Gateway.String()
	if c.Roots, err = gatewayRoots(cmp.Or(o.caFile, saved.CAFiles[name])); err != nil {
		return nil, err
	}
	c.User = gatewayclient.Interaction{Tell: func(text string) { a.Note("%s", app.Printable(text)) }, Notify: a.notify}
	if !o.noBrowser {
		c.User.Open = a.Browse
	}
	if terminal := app.OpenTerminal(true); terminal != nil {
		terminal.Close()
		c.User.Ask = askCode
	}
	return &gateway{c, sync.OnceFunc(func() {
		if storeErr == nil {
			a.rememberGateway(store, saved, name, o)
		}
	})}, nil
}

func (a runner) rememberGateway(store gatewayclient.Store, saved gatewayclient.Settings, name string, o gatewayOptions) {
	changed := false
	if (o.address != "" || saved.Gateway == "") && name != saved.Gateway {
		if saved.Gateway != "" {
			a.Note("the default gateway is now %s instead of %s", name, app.Printable(saved.Gateway))
		}
		saved.Gateway, changed = name, true
	}
	if path, err := filepath.Abs(o.caFile); o.caFile != "" && err == nil && saved.CAFiles[name] != path {
		if saved.CAFiles == nil {
			saved.CAFiles = map[string]string{}
		}
		saved.CAFiles[name], changed = path, true
	}
	if changed {
		if err := store.SaveSettings(saved); err != nil {
			a.Note("cannot remember the gateway: %v", err)
		}
	}
}

// maxCABytes is the size limit of a file with CA certificates. A system's bundle has about 200 KiB.
const maxCABytes = 16 << 20

// gatewayRoots returns the system's roots together with those in caFile and SSL_CERT_FILE, or nil if neither is set. Go
// itself reads that variable only on Linux.
func gatewayRoots(caFile string) (pool *x509.CertPool, err error) {
	for _, path := range []string{caFile, os.Getenv("SSL_CERT_FILE")} {
		if path == "" {
			continue
		}
		if pool == nil {
			if pool, err = x509.SystemCertPool(); err != nil {
				pool = x509.NewCertPool()
			}
		}
		text, err := textfile.ReadRaw(path, maxCABytes) // a bundle's comments need not be UTF-8
		if err == nil && !pool.AppendCertsFromPEM(textfile.FromUTF16(text)) {
			err = fmt.Errorf("%s contains no PEM certificate", path)
		}
		if err != nil && path == caFile {
			return nil, cli.WithHint(fmt.Errorf("cannot read the gateway's CA: %w", err), "pass a file with the CA's certificate to --ca-file")
		}
	}
	return pool, nil
}

// askCode reads a login code from the terminal. It uses raw mode, because a code can be longer than a terminal's line.
func askCode(ctx context.Context) (string, error) {
	terminal := app.OpenTerminal(true)
	if terminal == nil {
		return "", errors.New("cannot prompt for the code, because ztctl runs in the background; run \"ztctl login --gateway HOST\" first")
	}
	defer terminal.Close()
	fd, rw := int(terminal.Fd()), app.ReadWriter(terminal)
	settings, err := term.MakeRaw(fd)
	if err != nil {
		return "", err
	}
	fmt.Fprint(rw, "Paste the code and press Enter (the code is not displayed): ")
	code, err := wait.Until(ctx, func() (string, error) { return readCode(rw) })
	err = errors.Join(err, term.Restore(fd, settings))
	fmt.Fprintln(rw)
	return code, err
}

// readCode reads the first line that is not empty from a terminal in raw mode.
func readCode(terminal io.Reader) (string, error) {
	const interrupt, endOfFile, backspace = 3, 4, 127
	var code []byte
	for key := make([]byte, 1); len(code) <= maxToken; {
		if _, err := io.ReadFull(terminal, key); err != nil {
			return "", err
		}
		switch c := key[0]; {
		case c == interrupt || c == endOfFile:
			return "", app.ErrInterrupted
		case (c == '\r' || c == '\n') && len(code) > 0:
			return string(code), nil
		case c == backspace || c == '\b':
			code = code[:max(len(code)-1, 0)]
		case c > ' ':
			code = append(code, c)
		}
	}
	return "", errors.New("the input is too long for a code")
}

// explainGateway adds an exit code and a hint to an error of package gatewayclient.
func (a runner) explainGateway(g *gateway, err error) error {
	problem, _ := errors.AsType[*logintoken.Problem](err)
	denied, _ := errors.AsType[*gatewayclient.DeniedError](err)
	_, unreachable := errors.AsType[*gatewayclient.UnreachableError](err)
	_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, ended := errors.AsType[*gatewayclient.EndedError](err)
	switch {
	case err == nil || errors.Is(err, context.Canceled):
		return err
	case ended:
		return cli.WithHint(err, "your login or your access may have ended, the gateway may have been reloaded or reconfigured, or the service or the network may have failed; connect again to find out")
	case untrusted:
		return cli.WithHint(err, "check the gateway's name; if a private CA issued its certificate, pass that CA with --ca-file FILE or SSL_CERT_FILE")
	case unreachable:
		return cli.WithHint(err, "check the gateway's name and port and your network; to use a forward proxy, set https_proxy")
	case denied != nil && denied.Decision != "":
		return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "ask the service's owner for access; the owner can see the reason with: ztctl explain %s", denied.Decision))
	case denied != nil:
		return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "ask the service's owner for access"))
	case errors.Is(err, gatewayclient.ErrLogin):
		return cli.WithHint(err, "repeat the command; if this machine has no browser, add --no-browser")
	case problem == nil:
		return err
	}
	switch problem.Code {
	case logintoken.ProblemApproval:
		var commands []string
		for _, grant := range problem.Grants {
			commands = append(commands, fmt.Sprintf("ztctl access request %s --reason TEXT --wait --gateway %s", grant, g.Gateway))
		}
		return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "to request access, run: %s", strings.Join(commands, ", or: ")))
	case logintoken.ProblemDenied, logintoken.ProblemStepUp:
		return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "if your groups have changed or you need another account, run: ztctl login --gateway %s", g.Gateway))
	case logintoken.ProblemBusy, logintoken.ProblemUnavailable:
		return cli.WithHint(err, "try again in a moment")
	}
	return err
}

// withGateway calls f with a client for the selected gateway.
func (a runner) withGateway(o gatewayOptions, f func(*gateway) error) error {
	g, err := a.openGateway(o)
	if err == nil && g.Store == "" {
		_, err = gatewayStore()
	}
	if err != nil {
		return err
	}
	err = f(g)
	if login, _ := g.Store.Login(g.Gateway); login.Token != "" { // the login proves that the flags are correct
		g.remember()
	}
	return a.explainGateway(g, err)
}

func (a runner) loginToGateway(ctx context.Context, o gatewayOptions) error {
	return a.withGateway(o, func(g *gateway) error {
		login, err := g.Login(ctx)
		if err != nil {
			return err
		}
		output := struct {
			Gateway string          `json:"gateway"`
			User    logintoken.User `json:"user"`
			Expires time.Time       `json:"expires"`
		}{g.Gateway.String(), login.User, login.Expires}
		return a.Print(output, func() error {
			a.Note("%s is logged in at %s until %s", userName(login.User), g.Gateway, localTime(login.Expires))
			return nil
		})
	})
}

func (a runner) logoutFromGateway(ctx context.Context, o gatewayOptions, w proxywait.Options) error {
	return a.withGateway(o, func(g *gateway) error {
		var resp logintoken.LoggedOut
		existed, err := g.Logout(ctx, logintoken.Logout{WaitMillis: w.Millis(a.App)}, &resp)
		switch {
		case err != nil:
		case len(resp.UnconfirmedProxies) > 0:
			return proxywait.UnconfirmedAtGateway("you are logged out of "+g.Gateway.String(), resp.UnconfirmedProxies)
		case existed:
			a.Note("logged out of %s", g.Gateway)
		default:
			a.Note("you are not logged in at %s", g.Gateway)
		}
		return err
	})
}

func userName(u logintoken.User) string { return app.Printable(cmp.Or(u.Email, u.Username, u.Subject)) }

func localTime(t time.Time) string { return t.Local().Format("2006-01-02 15:04 MST") }
