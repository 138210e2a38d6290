package api

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/internal/util/typo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxParameters limits the number of distinct query parameters, because they are checked before authorization.
const maxParameters = 100

// restQueryKey is the context key of a REST request's restQuery.
type restQueryKey struct{}

// restQuery checks a REST request for query parameters that the gateway would silently ignore. The check runs in
// interceptors, because only the gateway knows the request's method. The gateway's own hook for parsing queries is a
// global variable, which would affect any program that embeds a server.
type restQuery struct {
	request  *http.Request
	response http.Header
}

func checkUnaryQuery(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if err := ctx.Value(restQueryKey{}).(restQuery).check(method); err != nil {
		return err
	}
	return invoke(ctx, method, req, reply, conn, opts...)
}

func checkStreamQuery(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if err := ctx.Value(restQueryKey{}).(restQuery).check(method); err != nil {
		return nil, err
	}
	return open(ctx, desc, conn, method, opts...)
}

// check rejects a parameter that resembles a field of the method's request, because ignoring that parameter would give
// a wrong result. Any other unknown parameter only gets a Warning header. Such a request may be correct and has always
// succeeded: the parameter may defeat a cache, or may be meant for a newer server. Neither message contains a value.
func (q restQuery) check(fullMethod string) error {
	query := q.request.URL.Query()
	if len(query) == 0 {
		return nil
	}
	if len(query) > maxParameters {
		return status.Errorf(codes.InvalidArgument, "the URL has more than %d query parameters", maxParameters)
	}
	name := protoreflect.Name(fullMethod[strings.LastIndexByte(fullMethod, '/')+1:])
	request := ztv1.File_zt_v1alpha1_admin_proto.Services().ByName("AdminService").Methods().ByName(name).Input()
	inBody := q.request.Method == http.MethodPost // every POST route takes all of its fields from the body
	var ignored []string
	for _, key := range slices.Sorted(maps.Keys(query)) {
		path, _, _ := strings.Cut(key, "[") // an entry of a map has the form field[key]
		if !inBody && hasField(request, path) {
			continue
		}
		switch meant := similarParameter(request, path); {
		case meant == "":
			ignored = append(ignored, fmt.Sprintf("%+.64q", key))
		case inBody:
			return status.Errorf(codes.InvalidArgument, "query parameter %+.64q has no effect on a POST request; set %q in the JSON body", key, meant)
		default:
			return status.Errorf(codes.InvalidArgument, "unknown query parameter %+.64q; did you mean %q?", key, meant)
		}
	}
	if len(ignored) > 0 { // the code 299 and the format are those of RFC 7234 section 5.5, which Kubernetes also uses
		q.response.Set("Warning", "299 - "+strconv.Quote("ignored unknown query parameters: "+strings.Join(ignored, ", ")))
	}
	return nil
}

// hasField reports whether a dotted path of JSON or protobuf names selects a field of a message.
func hasField(message protoreflect.MessageDescriptor, path string) bool {
	for name := range strings.SplitSeq(path, ".") {
		if message == nil {
			return false
		}
		field := message.Fields().ByJSONName(name)
		if field == nil {
			field = message.Fields().ByTextName(name)
		}
		if field == nil {
			return false
		}
		message = field.Message()
	}
	return true
}

// similarParameter returns the parameter of a request that a path most likely means, or "" if none is similar. It
// compares only the last segments, so that it also corrects a missing or superfluous prefix such as "query.".
func similarParameter(request protoreflect.MessageDescriptor, path string) string {
	parameters := map[string]string{} // by last segment
	addParameters(parameters, request, "")
	last := path[strings.LastIndexByte(path, '.')+1:]
	if len(last) <= 2 { // cache busters such as "t" and "_" are too short to compare, so only the case may differ
		return parameters[strings.ToLower(last)]
	}
	near := typo.Nearest(last, slices.Sorted(maps.Keys(parameters)))
	if len(last) < 7 && !typo.IsSlip(last, near) { // two edits turn "nonce" into "since"
		return ""
	}
	return parameters[near]
}

// addParameters adds the fields of a request, and those of the messages that the request directly contains.
func addParameters(parameters map[string]string, message protoreflect.MessageDescriptor, prefix string) {
	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		inner := field.Message()
		if prefix == "" && inner != nil && field.Cardinality() != protoreflect.Repeated && inner.ParentFile().Package() == message.ParentFile().Package() {
			addParameters(parameters, inner, field.JSONName()+".")
		} else {
			parameters[field.JSONName()] = prefix + field.JSONName()
		}
	}
}
