package traffic_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	alsv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
)

// logService forwards the messages that Envoy sends to its access log service to a channel.
type logService struct {
	alsv3.UnimplementedAccessLogServiceServer
	messages chan *alsv3.StreamAccessLogsMessage
}

func (s logService) StreamAccessLogs(stream alsv3.AccessLogService_StreamAccessLogsServer) error {
	for {
		m, err := stream.Recv()
		if err != nil {
			return err
		}
		s.messages <- m
	}
}

// loggingEnvoy is the bootstrap configuration of an Envoy that responds to every request directly and logs it
// in four formats. DIR is a placeholder for its directory.
const loggingEnvoy = `{"node": {"id": "n", "cluster": "c"}, "admin": {"address": {"pipe": {"path": "DIR/admin"}}}, "static_resources": {
"clusters": [{"name": "als", "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
    "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions", "explicit_http_config": {"http2_protocol_options": {}}}},
  "load_assignment": {"cluster_name": "als", "endpoints": [{"lb_endpoints": [{"endpoint": {"address": {"pipe": {"path": "DIR/als"}}}}]}]}}],
"listeners": [{"address": {"pipe": {"path": "DIR/http"}}, "filter_chains": [{"filters": [{"name": "http", "typed_config": {
  "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager", "stat_prefix": "http",
  "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "direct_response": {"status": 200}}]}]},
  "http_filters": [{"name": "router", "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"}}],
  "access_log": [
    {"name": "a", "typed_config": {FILE, "path": "DIR/default"}},
    {"name": "b", "typed_config": {FILE, "path": "DIR/istio", "log_format": {"text_format_source": {"inline_string":
      "[%START_TIME%] \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" %RESPONSE_CODE% %RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% %CONNECTION_TERMINATION_DETAILS% \"%UPSTREAM_TRANSPORT_FAILURE_REASON%\" %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \"%REQ(X-REQUEST-ID)%\" \"%REQ(:AUTHORITY)%\" \"%UPSTREAM_HOST%\" %UPSTREAM_CLUSTER_RAW% %UPSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_REMOTE_ADDRESS% %REQUESTED_SERVER_NAME% %ROUTE_NAME%\n"}}}},
    {"name": "c", "typed_config": {FILE, "path": "DIR/json", "log_format": {"json_format": {"start_time": "%START_TIME%", "method": "%REQ(:METHOD)%",
      "path": "%REQ(:PATH)%", "authority": "%REQ(:AUTHORITY)%", "response_code": "%RESPONSE_CODE%", "upstream_cluster": "%UPSTREAM_CLUSTER%", "user_agent": "%REQ(USER-AGENT)%"}}}},
    {"name": "d", "typed_config": {"@type": "type.googleapis.com/envoy.extensions.access_loggers.grpc.v3.HttpGrpcAccessLogConfig",
      "common_config": {"log_name": "d", "buffer_size_bytes": 0, "grpc_service": {"envoy_grpc": {"cluster_name": "als"}}}}}]}}]}]}]}}`

// TestLogsOfEnvoy parses the logs that a real Envoy writes for one request.
func TestLogsOfEnvoy(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	const patience = time.Minute
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	dir, err := os.MkdirTemp("", "zt") // Unix socket paths must be short
	must(err)
	defer os.RemoveAll(dir)
	listener, err := net.Listen("unix", filepath.Join(dir, "als"))
	must(err)
	server, service := grpc.NewServer(), logService{messages: make(chan *alsv3.StreamAccessLogsMessage, 8)}
	alsv3.RegisterAccessLogServiceServer(server, service)
	go func() { _ = server.Serve(listener) }() // runs until Stop is called
	defer server.Stop()

	bootstrap := strings.NewReplacer("DIR", dir, "{FILE", `{"@type": "type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog"`).Replace(loggingEnvoy)
	p, err := envoy.Start(envoy.Config{Bootstrap: []byte(bootstrap), Dir: dir, Admin: filepath.Join(dir, "admin")})
	must(err)
	defer func() { _ = p.Stop(patience) }()
	must(p.Ready(ctx))
	request, err := http.NewRequestWithContext(ctx, http.MethodDelete, "http://orders.shop.mesh/a/%7Eb?c=d", nil)
	must(err)
	request.Header.Set("User-Agent", `a" "b" "other.shop.mesh" {"method": "GET"}`)
	response, err := (&http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "unix", filepath.Join(dir, "http"))
	}}).RoundTrip(request)
	must(err)
	must(response.Body.Close())

	logs := map[string][]byte{}
	select {
	case m := <-service.messages:
		logs["camelCase"], err = protojson.Marshal(m)
		must(err)
		logs["snake_case"], err = protojson.MarshalOptions{UseProtoNames: true, UseEnumNumbers: true, Multiline: true}.Marshal(m)
		must(err)
	case <-ctx.Done():
		t.Fatalf("nothing was logged: %s", p.Log())
	}
	must(p.Stop(patience)) // stopping Envoy flushes the log files
	for _, name := range []string{"default", "istio", "json"} {
		logs[name], err = os.ReadFile(filepath.Join(dir, name))
		must(err)
	}
	for name, log := range logs {
		var got []string
		must(traffic.Read(strings.NewReader(string(log)), func(e traffic.Entry, _ int) error {
			got = append(got, fmt.Sprintln(e.Method, e.Host, e.Path, e.Verdict == traffic.Allowed, e.First.IsZero()))
			return nil
		}, func(_ int, cause error) { got = append(got, cause.Error()) }))
		if diff := cmp.Diff([]string{"DELETE orders.shop.mesh /a/%7Eb?c=d true false\n"}, got); diff != "" {
			t.Errorf("%s: %s(-want +got):\n%s", name, log, diff)
		}
	}
}
