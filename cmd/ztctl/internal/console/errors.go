package console

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// failure is an error with an HTTP status. The other fields are those of consolev1.Error.
type failure struct {
	status                int
	reason, message, hint string
}

func (f *failure) Error() string { return f.message }

func (f *failure) write(w http.ResponseWriter) {
	// The conversion to runes replaces invalid UTF-8, which is the only possible cause of an encoding error.
	body, _ := protojson.MarshalOptions{EmitUnpopulated: true}.Marshal(&consolev1.Error{
		Reason: f.reason, Message: phrase.Truncate(string([]rune(f.message)), 4096, "..."), Hint: string([]rune(f.hint)),
	})
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(f.status)
	_, _ = w.Write(body) // the browser may have left
}

func invalid(hint, format string, args ...any) *failure {
	return &failure{http.StatusBadRequest, "invalid", fmt.Sprintf(format, args...), hint}
}

func forbidden(hint, format string, args ...any) *failure {
	return &failure{http.StatusForbidden, "forbidden", fmt.Sprintf(format, args...), hint}
}

func notFound(hint, format string, args ...any) *failure {
	return &failure{http.StatusNotFound, "not-found", fmt.Sprintf(format, args...), hint}
}

var errReadOnly = forbidden("use a ztctl command instead", "the console is read-only, and forwards only the calls that its views need")

// failureOf converts an error, which usually comes from the cluster, to a response.
func failureOf(err error) *failure {
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	code, message := status.Code(err), status.Convert(err).Message()
	switch {
	case errors.Is(err, clusterread.ErrNoRecords):
		code = codes.Unimplemented
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, clusterread.ErrSilent), errors.Is(err, clusterread.ErrClosed):
		code = codes.DeadlineExceeded
	}
	switch code {
	case codes.InvalidArgument:
		return invalid("", "%s", message)
	case codes.NotFound, codes.OutOfRange:
		return notFound("", "%s", message)
	case codes.Unauthenticated, codes.PermissionDenied: // every role may make every call that the console allows
		return &failure{http.StatusUnauthorized, "login", message, "run \"ztctl login\" in another terminal, or import a new credential; the console then continues by itself"}
	case codes.Unavailable:
		return &failure{http.StatusServiceUnavailable, "unavailable", message, "check that a majority of the servers are running; \"ztctl context list\" shows their addresses"}
	case codes.DeadlineExceeded, codes.Canceled:
		return &failure{http.StatusServiceUnavailable, "unavailable", "the servers did not respond in time", "check the servers with \"ztctl members list\", or start \"ztctl ui\" with a longer --request-timeout"}
	case codes.ResourceExhausted:
		return &failure{http.StatusServiceUnavailable, "unavailable", message, "wait a few seconds, and close the console's other tabs"}
	case codes.Unimplemented:
		return &failure{http.StatusNotImplemented, "outdated", message, "upgrade the servers; \"ztctl members list\" shows their versions"}
	default:
		return &failure{http.StatusInternalServerError, "internal", message, ""}
	}
}
