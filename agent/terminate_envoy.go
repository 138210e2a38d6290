package agent

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/xds"
)

// terminateBatch is the maximum number of connections in one request to Envoy, which buffers the request.
const terminateBatch = 10_000

// terminatesThroughEnvoy reports whether the agent asks Envoy to terminate connections, instead of the kernel. In a
// pod, Envoy logs a connection's original destination, which the kernel cannot use to find the socket.
func (a *Agent) terminatesThroughEnvoy() bool {
	return runtime.GOOS == "linux" && (!a.canTerminate || a.cfg.inPod())
}

// terminator returns the function that terminates Envoy's connections on this host.
func (a *Agent) terminator() terminator {
	if a.terminatesThroughEnvoy() {
		return throughEnvoy(envoyproc.NewResetter(a.runtime))
	}
	return oneByOne(a.terminateInbound)
}

// throughEnvoy returns a terminator that needs no capability.
func throughEnvoy(resetter envoyproc.Resetter) terminator {
	return func(ctx context.Context, all []ends) (terminated []ends, err error) {
		for some := range slices.Chunk(all, terminateBatch) {
			byLine := map[string]ends{}
			var request strings.Builder
			for _, at := range some {
				line := xds.TerminateLine(at.local, at.peer)
				byLine[line] = at
				request.WriteString(line + "\n")
			}
			response, err := resetter.Reset(ctx, request.String())
			if err != nil {
				return terminated, fmt.Errorf("%w: ask Envoy to terminate connections: %w", errNotPermitted, err)
			}
			for line := range strings.SplitSeq(response, "\n") {
				if at, ok := byLine[line]; ok {
					terminated = append(terminated, at)
				}
			}
		}
		return terminated, nil
	}
}
