package main

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
)

// devTrustDomain is the trust domain of the cluster that --dev creates. It matches the spec that "ztctl init"
// writes.
const devTrustDomain = "mesh.example"

// runDev runs a server on loopback. It creates the cluster first if necessary.
func runDev(cmd *cobra.Command, stdout, stderr io.Writer) error {
	c, log, err := setUp(cmd, stderr)
	if err != nil {
		return err
	}
	for _, address := range []*string{&c.AdminListen, &c.NodeListen, &c.ClusterListen} {
		if strings.HasPrefix(*address, ":") { // no host was specified
			*address = "127.0.0.1" + *address
		}
	}
	if f := cmd.Flag("election-timeout"); !f.Changed && c.ElectionTimeout.String() == f.DefValue {
		c.ElectionTimeout = 100 * time.Millisecond // a single server has no peers to wait for
	}
	if !c.hasData() {
		if _, err := initialize(cmd.Context(), c, devTrustDomain, log); err != nil {
			return err
		}
	}
	s, err := open(cmd.Context(), c, log)
	if err != nil {
		return err
	}
	go func() {
		select {
		case <-s.Ready():
			fmt.Fprintf(stdout, "ready; try: ztctl --config %s status\n", c.adminFile())
		case <-cmd.Context().Done():
		}
	}()
	return s.Run(cmd.Context())
}
