package parent

import (
	"context"
	"errors"
	"net"
	"net/http"
)

// ServeHTTP serves requests on l until ctx is canceled, and then closes l and all connections. If the parent is replacing
// this agent, the requests in progress first get the Grace period to finish.
func ServeHTTP(ctx context.Context, server *http.Server, l net.Listener) error {
	closed := make(chan struct{})
	defer context.AfterFunc(ctx, func() {
		defer close(closed)
		if Detaching() {
			grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), Grace)
			defer cancel()
			_ = server.Shutdown(grace) // Close ends the requests that are left
		}
		server.Close()
	})()
	if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	<-closed
	return nil
}
