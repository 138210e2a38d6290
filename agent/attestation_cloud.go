package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

const (
	metadataTimeout = 5 * time.Second
	maxMetadata     = 64 << 10
)

// metadataURLs maps each cloud provider to the documented address of its metadata service.
var metadataURLs = map[string]string{
	"aws":   "http://169.254.169.254",
	"azure": "http://169.254.169.254",
	"gcp":   "http://metadata.google.internal",
}

// metadataService is a client for the cloud metadata service, which provides a machine's identity.
type metadataService struct{ url string }

func (a *Agent) metadata() metadataService {
	return metadataService{strings.TrimSuffix(cmp.Or(a.cfg.Attest.MetadataURL, metadataURLs[a.cfg.Attest.Method]), "/")}
}

// awsDocument returns the signed AWS instance identity document. It uses version 2 of the instance metadata
// service (IMDSv2), because some AWS accounts disable version 1.
func (m metadataService) awsDocument(ctx context.Context) (string, error) {
	session, err := m.request(ctx, http.MethodPut, "/latest/api/token", "X-aws-ec2-metadata-token-ttl-seconds", "60")
	if errors.Is(err, context.DeadlineExceeded) {
		return "", fmt.Errorf("%w; if the agent runs in a container, raise the instance's metadata hop limit to 2", err)
	}
	if err != nil {
		return "", err
	}
	return m.request(ctx, http.MethodGet, "/latest/dynamic/instance-identity/rsa2048", "X-aws-ec2-metadata-token", session)
}

// gcpToken returns an identity token that includes the project and instance claims.
func (m metadataService) gcpToken(ctx context.Context, audience string) (string, error) {
	query := url.Values{"audience": {audience}, "format": {"full"}}
	return m.request(ctx, http.MethodGet, "/computeMetadata/v1/instance/service-accounts/default/identity?"+query.Encode(), "Metadata-Flavor", "Google")
}

// azureToken returns an access token for the machine's managed identity. The client ID may be empty unless the
// machine has several user-assigned identities.
func (m metadataService) azureToken(ctx context.Context, audience, clientID string) (string, error) {
	query := url.Values{"api-version": {"2018-02-01"}, "resource": {audience}}
	if clientID != "" {
		query.Set("client_id", clientID)
	}
	text, err := m.request(ctx, http.MethodGet, "/metadata/identity/oauth2/token?"+query.Encode(), "Metadata", "true")
	if e, ok := errors.AsType[*metadataError](err); ok && e.status == http.StatusBadRequest {
		// Azure uses this status for mistakes in the configuration, and other statuses for temporary failures.
		return "", nodeclient.Permanent(fmt.Errorf("%w; check that the machine has a managed identity and that attest-audience "+
			"is an application in your tenant, and set attest-client-id if the machine has several identities", err))
	}
	if err != nil {
		return "", err
	}
	var answer struct {
		Token string `json:"access_token"`
	}
	if json.Unmarshal([]byte(text), &answer) != nil || answer.Token == "" { // omit the JSON error, which could quote the token
		return "", errors.New("the metadata service response contains no access token")
	}
	return answer.Token, nil
}

// request sends a request with one header to the metadata service and returns the response body. The
// response is secret, so the method ignores HTTP proxy settings and does not follow redirects.
func (m metadataService) request(ctx context.Context, method, path, header, value string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, method, m.url+path, nil)
	if err != nil {
		return "", err
	}
	req.Header.Set(header, value)
	client := http.Client{
		Timeout: metadataTimeout, Transport: &http.Transport{DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	resp, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxMetadata))
	if err != nil {
		return "", err
	}
	if resp.StatusCode != http.StatusOK {
		var body struct {
			Description string `json:"error_description"`
		}
		_ = json.Unmarshal(text, &body) // Only Azure sends a description.
		return "", &metadataError{m.url + req.URL.Path, resp.StatusCode, phrase.Truncate(body.Description, 300, "...")}
	}
	return strings.TrimSpace(string(text)), nil
}

// metadataError is a response from the metadata service with a status other than 200.
type metadataError struct {
	url         string
	status      int
	description string
}

func (e *metadataError) Error() string {
	text := fmt.Sprintf("%s returned %d %s", e.url, e.status, http.StatusText(e.status))
	if e.description != "" {
		text += fmt.Sprintf(": %q", e.description)
	}
	return text
}
