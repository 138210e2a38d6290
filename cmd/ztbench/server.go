package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/benchport"
)

// The kinds of servers that are measured.
const (
	kindMesh     = "ztmesh"   // the control plane
	kindBefore   = "before"   // the control plane of another version, whose ztbench runs it as kindMesh
	kindFloor    = "floor"    // only sends bytes and waits for ACKs
	kindSnapshot = "snapshot" // go-control-plane's SnapshotCache
)

func serverCommand(in io.Reader, out io.Writer) *cobra.Command {
	var kind, dir string
	cmd := &cobra.Command{
		Use: "server", Short: "Run a benchmark server that reads its commands from stdin", Hidden: true, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch kind {
			case kindMesh:
				return serveMesh(cmd.Context(), dir, in, out)
			case kindFloor:
				return serveBaseline(cmd.Context(), newFloor(), in, out)
			case kindSnapshot:
				return serveBaseline(cmd.Context(), newSnapshots(), in, out)
			}
			return fmt.Errorf("unknown server kind %q", kind)
		},
	}
	cmd.Flags().StringVar(&kind, "kind", kindMesh, "kind of server to run")
	cmd.Flags().StringVar(&dir, "dir", "", "data directory for the control plane")
	return cmd
}

// trustDomain is the trust domain of every benchmark cluster.
const trustDomain = "bench.example"

// serveMesh runs the control plane until the input is closed. The server is set up as in ztd, but has an
// additional plaintext port. If the data directory is empty, serveMesh creates a cluster first.
func serveMesh(ctx context.Context, dir string, in io.Reader, out io.Writer) error {
	if _, err := os.Stat(filepath.Join(dir, "server.json")); os.IsNotExist(err) {
		_, err := controlplane.Init(ctx, controlplane.InitConfig{DataDir: dir, TrustDomain: trustDomain, Logger: slog.New(slog.DiscardHandler)})
		if err != nil {
			return err
		}
	}
	c := controlplane.Default()
	c.DataDir = dir
	address := serverAddress(dir)
	c.AdminListen, c.NodeListen, c.ClusterListen, c.LocalListen = address, address, address, anyPort
	c.Logger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	s, err := controlplane.New(c)
	if err != nil {
		return err
	}
	plain, err := listenAgain(filepath.Join(dir, "plain-address"), address)
	if err != nil {
		return err
	}
	defer plain.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- s.Run(benchport.With(ctx, plain)) }()
	select {
	case err := <-done:
		return err
	case <-s.Ready():
	}
	a := s.Addresses()
	if err := json.NewEncoder(out).Encode(response{Admin: a.Admin, Node: a.Node, Plain: plain.Addr().String()}); err != nil {
		return err
	}
	var p profiler
	if err := errors.Join(serveRequests(ctx, in, out, p.handle), p.stop()); err != nil { // blocks until the parent closes the pipe
		return err
	}
	cancel()
	return <-done
}

// serverAddress returns a listen address with a loopback IP derived from the data directory. It avoids 127.0.0.1,
// where another process could take the server's ports during a restart.
func serverAddress(dir string) string {
	n := crc32.ChecksumIEEE([]byte(dir))
	return fmt.Sprintf("127.98.%d.%d:0", n>>8&0xff, 1+n%254)
}

// listenAgain listens on the address stored in the given file, so that proxies can find the server after a
// restart. If the file does not exist, it uses the address argument and saves the bound address to the file.
func listenAgain(file, address string) (net.Listener, error) {
	if b, err := os.ReadFile(file); err == nil {
		address = string(b)
	}
	l, err := net.Listen("tcp", address)
	if err != nil {
		return nil, err
	}
	return l, os.WriteFile(file, []byte(l.Addr().String()), 0o600)
}

// anyPort lets the system choose a free port.
const anyPort = "127.0.0.1:0"
