package accesscmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/gatewayclient"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// connectOptions are the flags of ztctl connect.
type connectOptions struct {
	gateway           gatewayOptions
	listen, tokenFile string
	stdio, otherUsers bool
	instance          string
	listInstances     bool
}

func (a runner) newConnect() *cobra.Command {
	var o connectOptions
	cmd := &cobra.Command{
		Use:   "connect SERVICE[:PORT]|HOST [-- COMMAND...]",
		Short: "Reach an HTTP application, a database or another TCP port through a gateway",
		Long: `connect opens a port on this machine, and forwards its connections through a
gateway to a TCP port or an HTTP application in the mesh. You log in with your
browser, and need no admin credential. A Grant must allow the gateway and your
user.

Write the service as NAME.NAMESPACE.mesh. If it has several TCP ports, add the
port's number or name. The first command needs --gateway, and later commands
remember it. Machines pass a JWT with --token-file instead of logging in.

To reach one machine of a service, put its name before the service, as in
web-1.bastion.shop.mesh, or pass --instance. The connection then goes to no
other instance. --list-instances shows the choices. The host of an external
service is selected in the same way.

If you add a command after --, connect runs it and exits with its exit code. It
replaces {host} and {port} in the arguments with the local address, and also
sets the variables ZT_HOST and ZT_PORT.

For an HTTP or gRPC application, give its public host or https URL. The local
port then speaks HTTP/1.1 and HTTP/2 without TLS, and adds your login to each
request. A command also gets the local URL in {url} and ZT_URL, and git uses the
port for the application's https URLs. The port rejects browsers. With
--token-file, give the https URL. The JWT then goes directly to that URL's host.

On Linux, only you and root can use the local port, unless you pass
--allow-other-users. On other systems, every user of the machine can use it.

With --stdio, connect forwards standard input and output instead of a port. The
port can then be a second argument, as in this entry for ~/.ssh/config:

  Host *.mesh
    ProxyCommand ztctl connect --stdio %h %p

Connections end when your login or your access ends. For a TCP port, connect
warns ten minutes earlier. To keep those connections open, run "ztctl login" in
another terminal, or write a newer token to the token file. The exit code is 3
if access is denied. To log out, run "ztctl logout --gateway HOST".`,
		Example: `  ztctl connect db.shop.mesh --gateway login.corp.example
  ztctl connect db.shop.mesh:5432 --listen 15432
  ztctl connect db.shop.mesh -- psql -h {host} -p {port} orders
  ztctl connect db.shop.mesh --token-file job.jwt -o json
  ztctl connect bastion.shop.mesh --list-instances
  ztctl connect bastion.shop.mesh --instance web-1 --listen 2222
  ztctl connect git.corp.example -- git clone https://git.corp.example/a/b.git
  ztctl connect https://wiki.corp.example -- curl {url}/api/pages`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("instance") && o.instance == "" { // a script's variable is unset
				return errors.New("--instance is empty; name an instance, or omit the flag to connect to any instance")
			}
			var command []string
			if dash := cmd.ArgsLenAtDash(); dash >= 0 {
				args, command = args[:dash], args[dash:]
			}
			return a.connectTo(cmd.Context(), args, command, o)
		},
	}
	o.gateway.flags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.listen, "listen", "", "local `PORT`, or a loopback address with a port (default: a free port on 127.0.0.1)")
	f.BoolVar(&o.stdio, "stdio", false, "forward standard input and output, as ssh's ProxyCommand requires")
	f.StringVar(&o.tokenFile, "token-file", "", "`FILE` with a JWT to use instead of a login; it is read for each connection or request")
	f.BoolVar(&o.otherUsers, "allow-other-users", false, "let every user of this machine use the local port with your access")
	f.StringVar(&o.instance, "instance", "", "`NAME`, IP address or ID of the only instance to connect to")
	f.BoolVar(&o.listInstances, "list-instances", false, "list the service's instances that you may reach, instead of connecting")
	cmd.MarkFlagsMutuallyExclusive("stdio", "listen", "list-instances")
	cmd.MarkFlagsMutuallyExclusive("instance", "list-instances")
	return cmd
}

func (a runner) connectTo(ctx context.Context, args, command []string, o connectOptions) error {
	switch {
	case len(args) == 0 || len(args) > 2:
		return errors.New("connect takes one service, and optionally a command after --")
	case o.stdio && len(command) > 0:
		return errors.New("--stdio cannot be combined with a command")
	case o.listInstances && len(command) > 0:
		return errors.New("--list-instances cannot be combined with a command")
	case o.stdio && o.tokenFile == "-":
		return errors.New("--stdio forwards standard input, so the token must be in a file")
	}
	var target gatewayclient.Target
	var site gatewayclient.Address
	var err error
	if name := strings.Join(args, ":"); gatewayclient.IsSite(name) {
		// Without a login, no gateway confirms the host, and a mesh name that lacks its suffix can be somebody else's domain.
		if site, err = gatewayclient.ParseSite(name); err == nil && o.tokenFile != "" && !strings.Contains(name, "://") {
			err = cli.WithHint(fmt.Errorf("%s is neither a mesh name nor a URL, so the token was not sent", name),
				"write a service as NAME.NAMESPACE.mesh; to send the token to the public host of an HTTP application, write https://%s", name)
		}
	} else if target, err = gatewayclient.ParseTarget(name); err == nil && o.instance != "" {
		target, err = target.WithInstance(o.instance)
	}
	if err != nil {
		return err
	}
	if site.Host != "" && (o.instance != "" || o.listInstances) {
		return errInstanceOfSite(site.Host)
	}
	local, err := listenAddress(o.listen)
	if err != nil {
		return err
	}
	if site.Host != "" && o.stdio {
		return errStdioForSite(site.Host)
	}
	run := func(g *gateway) error {
		if site.Host != "" {
			return a.connectToSite(ctx, g, site, local, command, o)
		}
		if o.listInstances {
			return a.listInstances(ctx, g, target)
		}
		tunnel, err := g.Open(ctx, target)
		if p, ok := errors.AsType[*logintoken.Problem](err); ok && len(p.Hosts) == 1 { // the mesh name of an HTTP port
			if target.Instance != "" {
				return errInstanceOfSite(p.Hosts[0])
			}
			if site, err = gatewayclient.ParseSite(p.Hosts[0]); err == nil {
				return a.connectToSite(ctx, g, site, local, command, o)
			}
		}
		if err != nil {
			return err
		}
		g.remember()
		if o.stdio {
			return tunnelEnded(ctx, tunnel, tunnel.Pipe(ctx, a.In, a.Out))
		}
		// The tunnel only shows that connections will work. The service would not wait for the first local client.
		_ = tunnel.CloseWrite()
		_ = tunnel.Close()
		return a.serveLocally(ctx, g, local, command, localService{
			name: tunnel.Target.String(), user: tunnel.User, otherUsers: o.otherUsers,
			serve: func(ctx context.Context, l *net.TCPListener, report func(error)) error {
				return acceptTunnels(ctx, g, target, l, o.otherUsers, report)
			},
		})
	}
	if o.tokenFile == "" {
		return a.withGateway(o.gateway, run)
	}
	g, err := a.openGateway(o.gateway)
	if errors.Is(err, errNoGateway) && site.Host != "" { // a bearer token needs no login host, and the gateway may have none
		o.gateway.address = site.Host
		g, err = a.openGateway(o.gateway)
	}
	if err != nil {
		return err
	}
	if site.Host != "" { // no request goes to the login host, so nothing shows that it is correct
		g.remember = func() {}
	}
	g.Bearer = func() (string, error) { return a.readToken(o.tokenFile) }
	if info, err := os.Stat(o.tokenFile); err != nil || !info.Mode().IsRegular() { // a pipe can be read only once
		g.Bearer = sync.OnceValues(g.Bearer)
	} else {
		g.BearerFile = o.tokenFile
	}
	return a.explainGateway(g, run(g))
}

// notify shows a message about an open tunnel, which must disturb neither the tunnel nor the program that uses it.
func (a runner) notify(text string) {
	broken := make(chan os.Signal, 1)
	signal.Notify(broken, syscall.SIGPIPE) // otherwise, ztctl would exit if nothing reads its standard error anymore
	defer signal.Stop(broken)
	if app.StderrIsTerminal() { // ssh puts the terminal in raw mode
		a.Note("\r\nztctl: %s\r", app.Printable(text))
	} else {
		a.Note("ztctl: %s", app.Printable(text))
	}
}

// listenAddress parses --listen.
func listenAddress(text string) (netip.AddrPort, error) {
	full := strings.TrimPrefix(strings.TrimPrefix(text, "localhost:"), ":")
	if full == "" {
		full = "0"
	}
	if !strings.Contains(full, ":") {
		full = "127.0.0.1:" + full
	}
	at, err := netip.ParseAddrPort(full)
	switch {
	case err != nil:
		return at, cli.WithHint(fmt.Errorf("--listen %q is not a port or an address", text), "use a value such as 15432, 127.0.0.1:15432 or [::1]:15432")
	case !at.Addr().IsLoopback():
		return at, cli.WithHint(fmt.Errorf("--listen %s is not a loopback address, so other machines could connect with your access", text), "pass only the port")
	}
	return at, nil
}

// tunnelEnded explains why a tunnel was interrupted. It returns nil if err is nil.
func tunnelEnded(ctx context.Context, t *gatewayclient.Tunnel, err error) error {
	if err == nil || ctx.Err() != nil {
		return err
	}
	return &gatewayclient.EndedError{Target: t.Target.String(), Err: err}
}

// localService is the tunnel or the HTTP application behind a local port.
type localService struct {
	name string
	user logintoken.User
	site *gatewayclient.Site // nil for a tunnel
	// otherUsers is true if every user of this machine is meant to use the port.
	otherUsers bool
	// serve handles the port's connections until ctx is done. It must report an error before it closes the affected
	// connection. Otherwise, the command could exit first, and the error would not be printed.
	serve func(ctx context.Context, l *net.TCPListener, report func(error)) error
}

// serveLocally opens the local port, and serves it until the command exits. Without a command, it does so until ctx is
// done or a login fails.
func (a runner) serveLocally(ctx context.Context, g *gateway, local netip.AddrPort, command []string, s localService) error {
	listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(local))
	if err != nil {
		return cli.WithHint(err, "choose another port with --listen, or omit the flag to get a free port")
	}
	defer listener.Close()
	if !gatewayclient.ChecksUsers && !s.otherUsers {
		a.Note("warning: while the port is open, every user of this machine can use it with your access; to accept that, add --allow-other-users")
	}
	local = listener.Addr().(*net.TCPAddr).AddrPort()
	local = netip.AddrPortFrom(local.Addr().Unmap(), local.Port())
	g.StopLogins = true // a client that keeps reconnecting would open one browser window after another
	parent := ctx
	if len(command) > 0 { // if the port became free, another user could take it and receive the command's passwords
		parent = context.WithoutCancel(ctx)
	}
	serving, stop := context.WithCancelCause(parent)
	var reporting sync.Mutex
	report := func(err error) {
		reporting.Lock()
		defer reporting.Unlock()
		if err != nil && serving.Err() == nil {
			a.PrintError(a.explainGateway(g, err))
		}
		if errors.Is(err, gatewayclient.ErrLogin) && len(command) == 0 {
			stop(app.WithExitCode(app.ExitError, nil))
		}
	}
	var running sync.WaitGroup
	defer running.Wait()
	defer stop(nil)
	running.Go(func() { stop(s.serve(serving, listener, report)) })
	if len(command) > 0 {
		return a.runConnected(ctx, command, local, s.site)
	}
	if err := a.printListening(g, s, local); err != nil {
		return err
	}
	if <-serving.Done(); ctx.Err() != nil {
		return nil // Ctrl-C is the normal way to stop
	}
	return context.Cause(serving)
}

func (a runner) printListening(g *gateway, s localService, local netip.AddrPort) error {
	output := struct {
		Address string          `json:"address"`
		Host    string          `json:"host"`
		Port    uint16          `json:"port"`
		URL     string          `json:"url,omitempty"`
		Service string          `json:"service"`
		Gateway string          `json:"gateway"`
		User    logintoken.User `json:"user,omitzero"`
	}{local.String(), local.Addr().String(), local.Port(), "", s.name, g.Gateway.String(), s.user}
	if s.site != nil {
		output.URL = localURL(local)
	}
	return a.Print(output, func() error {
		as := ""
		if s.user.Subject != "" {
			as = " as " + userName(s.user)
		}
		fmt.Fprintf(a.Out, "%s forwards to %s through %s%s\n", cmp.Or(output.URL, output.Address), s.name, g.Gateway, as)
		a.Note("connect your client to host %s, port %d; press Ctrl-C to stop", local.Addr(), local.Port())
		return nil
	})
}

// acceptTunnels opens a tunnel for each local connection until ctx is done or the listener fails. Unless
// otherUsers is true, it resets the connections of other users.
func acceptTunnels(ctx context.Context, g *gateway, target gatewayclient.Target, listener *net.TCPListener, otherUsers bool, report func(error)) error {
	rejections := rate.Sometimes{Interval: 10 * time.Second}
	var open sync.WaitGroup
	defer open.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = listener.Close() })
	for {
		conn, err := listener.AcceptTCP()
		if err != nil {
			return err
		}
		if !otherUsers { // check at once, because a socket has no owner after the client has closed it
			if err := gatewayclient.CheckUser(conn); err != nil {
				rejections.Do(func() { report(err) })
				resetConnection(conn)
				continue
			}
		}
		open.Go(func() {
			tunnel, err := g.Open(ctx, target)
			if err == nil {
				tunnel.Forward(ctx, conn, func(err error) { report(tunnelEnded(ctx, tunnel, err)) })
				return
			}
			report(err)
			resetConnection(conn)
		})
	}
}

func resetConnection(conn *net.TCPConn) {
	_ = conn.SetLinger(0)
	_ = conn.Close()
}

// runConnected runs a command that uses the local port, and returns its exit code as an error. The site is nil for a tunnel.
func (a runner) runConnected(ctx context.Context, command []string, local netip.AddrPort, site *gatewayclient.Site) error {
	host, port := local.Addr().String(), strconv.Itoa(int(local.Port()))
	pairs, env := []string{"{host}", host, "{port}", port}, []string{"ZT_HOST=" + host, "ZT_PORT=" + port}
	if site != nil {
		pairs = append(pairs, "{url}", localURL(local))
		env = append(env, siteEnvironment(os.Getenv, site.Address, local, slices.Concat(command, gitRemotes(ctx, command)))...)
	}
	placeholders := strings.NewReplacer(pairs...)
	args := make([]string, len(command)-1)
	for i, arg := range command[1:] {
		args[i] = placeholders.Replace(arg)
	}
	cmd := exec.CommandContext(ctx, command[0], args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, a.Out, a.Err // the command needs the terminal itself, not a.in
	cmd.Env = append(os.Environ(), env...)
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(syscall.SIGTERM) }, app.InterruptGrace/2

	// The terminal also sends Ctrl-C to the command, which decides what it means. For example, psql cancels its query
	// over a new connection. Ignore removes the existing handler, and Notify keeps the command from inheriting that.
	if terminal := app.OpenTerminal(false); terminal != nil {
		terminal.Close()
		signal.Ignore(os.Interrupt)
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}
	err := cmd.Run()
	exit, exited := errors.AsType[*exec.ExitError](err)
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case !exited:
		return cli.WithHint(fmt.Errorf("cannot run the command: %w", err), "check the program's name after --")
	}
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return app.WithExitCode(128+int(status.Signal()), nil) // as in a shell
	}
	return app.WithExitCode(exit.ExitCode(), nil)
}
