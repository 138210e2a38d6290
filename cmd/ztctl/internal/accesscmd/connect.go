package accesscmd

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/gatewayclient"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// connectOptions are the flags of ztctl connect.
type connectOptions struct {
	gateway           gatewayOptions
	listen, tokenFile string
	stdio             bool
}

func (a runner) newConnect() *cobra.Command {
	var o connectOptions
	cmd := &cobra.Command{
		Use:   "connect SERVICE[:PORT] [-- COMMAND...]",
		Short: "Reach a database, an SSH server or another TCP port through a gateway",
		Long: `connect opens a port on this machine, and forwards its connections through a
gateway to a TCP port in the mesh. You log in with your browser, and need no
admin credential. A Grant must allow the gateway and your user.

Write the service as NAME.NAMESPACE.mesh. If it has several TCP ports, add the
port's number or name. The first command needs --gateway, and later commands
remember it. Machines pass a JWT with --token-file instead of logging in.

If you add a command after --, connect runs it and exits with its exit code. It
replaces {host} and {port} in the arguments with the local address, and also
sets the variables ZT_HOST and ZT_PORT.

With --stdio, connect forwards standard input and output instead of a port. The
port can then be a second argument, as in this entry for ~/.ssh/config:

  Host *.mesh
    ProxyCommand ztctl connect --stdio %h %p

Connections end when your login or your access ends. The exit code is 3 if
access is denied. To log out, run "ztctl logout --gateway HOST".`,
		Example: `  ztctl connect db.shop.mesh --gateway login.corp.example
  ztctl connect db.shop.mesh:5432 --listen 15432
  ztctl connect db.shop.mesh -- psql -h {host} -p {port} orders
  ztctl connect db.shop.mesh --token-file job.jwt -o json`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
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
	f.StringVar(&o.tokenFile, "token-file", "", "`FILE` with a JWT to use instead of a login; it is read for each connection")
	cmd.MarkFlagsMutuallyExclusive("stdio", "listen")
	return cmd
}

func (a runner) connectTo(ctx context.Context, args, command []string, o connectOptions) error {
	switch {
	case len(args) == 0 || len(args) > 2:
		return errors.New("connect takes one service, and optionally a command after --")
	case o.stdio && len(command) > 0:
		return errors.New("--stdio cannot be combined with a command")
	case o.stdio && o.tokenFile == "-":
		return errors.New("--stdio forwards standard input, so the token must be in a file")
	}
	target, err := gatewayclient.ParseTarget(strings.Join(args, ":"))
	if err != nil {
		return err
	}
	local, err := listenAddress(o.listen)
	if err != nil {
		return err
	}
	run := func(g *gateway) error {
		tunnel, err := g.Open(ctx, target)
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
		return a.serveTunnels(ctx, g, target, tunnel, local, command)
	}
	if o.tokenFile == "" {
		return a.withGateway(o.gateway, run)
	}
	g, err := a.openGateway(o.gateway)
	if err != nil {
		return err
	}
	g.Bearer = func() (string, error) { return a.readToken(o.tokenFile) }
	if info, err := os.Stat(o.tokenFile); err != nil || !info.Mode().IsRegular() { // a pipe can be read only once
		g.Bearer = sync.OnceValues(g.Bearer)
	}
	return a.explainGateway(g, run(g))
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
	return cli.WithHint(fmt.Errorf("the connection to %s has ended: %w", t.Target, err),
		"your login or your access may have ended, or the service or the network may have failed; connect again to find out")
}

// serveTunnels opens the local port, and forwards its connections until ctx is done or the command exits.
func (a runner) serveTunnels(ctx context.Context, g *gateway, target gatewayclient.Target, checked *gatewayclient.Tunnel, local netip.AddrPort, command []string) error {
	listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(local))
	if err != nil {
		return cli.WithHint(err, "choose another port with --listen, or omit the flag to get a free port")
	}
	defer listener.Close()
	local = listener.Addr().(*net.TCPAddr).AddrPort()
	local = netip.AddrPortFrom(local.Addr().Unmap(), local.Port())
	serving, stop := context.WithCancelCause(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop(nil)
	running.Go(func() { a.acceptTunnels(serving, stop, g, target, listener) })
	if len(command) > 0 {
		return a.runConnected(ctx, command, local)
	}
	if err := a.printListening(g, checked, local); err != nil {
		return err
	}
	if <-serving.Done(); ctx.Err() != nil {
		return nil // Ctrl-C is the normal way to stop
	}
	return context.Cause(serving)
}

func (a runner) printListening(g *gateway, t *gatewayclient.Tunnel, local netip.AddrPort) error {
	output := struct {
		Address string          `json:"address"`
		Host    string          `json:"host"`
		Port    uint16          `json:"port"`
		Service string          `json:"service"`
		Gateway string          `json:"gateway"`
		User    logintoken.User `json:"user,omitzero"`
	}{local.String(), local.Addr().String(), local.Port(), t.Target.String(), g.Gateway.String(), t.User}
	return a.Print(output, func() error {
		as := ""
		if t.User.Subject != "" {
			as = " as " + userName(t.User)
		}
		fmt.Fprintf(a.Out, "%s forwards to %s through %s%s\n", local, t.Target, g.Gateway, as)
		a.Note("connect your client to host %s, port %d; press Ctrl-C to stop", local.Addr(), local.Port())
		return nil
	})
}

// acceptTunnels opens a tunnel for each local connection until ctx is done. It calls stop if a login fails, because a
// client that keeps reconnecting would otherwise open one browser window after another.
func (a runner) acceptTunnels(ctx context.Context, stop context.CancelCauseFunc, g *gateway, target gatewayclient.Target, listener *net.TCPListener) {
	var open sync.WaitGroup
	defer open.Wait()
	defer context.AfterFunc(ctx, func() { _ = listener.Close() })()
	var reporting sync.Mutex
	report := func(err error) {
		reporting.Lock()
		defer reporting.Unlock()
		if err != nil && ctx.Err() == nil {
			a.PrintError(err)
		}
	}
	for {
		conn, err := listener.AcceptTCP()
		if err != nil {
			stop(err)
			return
		}
		open.Go(func() {
			tunnel, err := g.Open(ctx, target)
			if err == nil {
				report(tunnelEnded(ctx, tunnel, tunnel.Forward(ctx, conn)))
				return
			}
			report(a.explainGateway(g, err))
			_ = conn.SetLinger(0)
			_ = conn.Close()
			if errors.Is(err, gatewayclient.ErrLogin) {
				stop(app.WithExitCode(app.ExitError, nil))
			}
		})
	}
}

// runConnected runs a command that uses the local port, and returns its exit code as an error.
func (a runner) runConnected(ctx context.Context, command []string, local netip.AddrPort) error {
	host, port := local.Addr().String(), strconv.Itoa(int(local.Port()))
	placeholders := strings.NewReplacer("{host}", host, "{port}", port)
	args := make([]string, len(command)-1)
	for i, arg := range command[1:] {
		args[i] = placeholders.Replace(arg)
	}
	cmd := exec.CommandContext(ctx, command[0], args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, a.Out, a.Err // the command needs the terminal itself, not a.in
	cmd.Env = append(os.Environ(), "ZT_HOST="+host, "ZT_PORT="+port)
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
