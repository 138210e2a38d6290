package parent

import (
	"context"
	"errors"
	"net"
	"net/http"

	"github.com/ztmesh/ztmesh/agent/internal/handover"
)

// ServeHTTP serves requests on l until ctx is canceled, and then closes l and all connections. If the parent is replacing
// this agent, the connections that the server has accepted first get the Grace period to finish their requests.
func ServeHTTP(ctx context.Context, server *http.Server, l net.Listener) error {
	listener, closed := handover.NewListener(l), make(chan struct{})
	defer context.AfterFunc(ctx, func() {
		defer close(closed)
		if Detaching() {
			grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), Grace)
			defer cancel()
			server.SetKeepAlivesEnabled(false) // further requests go to the next agent
			listener.Drain(grace)
			_ = server.Shutdown(grace) // Close ends the requests that are left
		}
		server.Close()
	})()
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	<-closed
	return nil
}
