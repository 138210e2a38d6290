package observecmd

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/version"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	maxBundledProxies = 20
	maxConfigBytes    = 64 << 20 // uncompressed
)

// bundleVersions is the content of versions.json.
type bundleVersions struct {
	Written time.Time         `json:"written"`
	Ztctl   string            `json:"ztctl"`
	Servers map[string]string `json:"servers"`
	Agents  map[string]string `json:"agents"`
	// Omitted has the reason why the bundle lacks an instance's configuration, by instance ID.
	Omitted map[string]string `json:"omittedProxies,omitempty"`
}

// writeBundle writes a support bundle for a response that has details.
func (a runner) writeBundle(ctx context.Context, c *client.Client, path string, resp *ztv1.CheckResponse, req *ztv1.CheckRequest) error {
	docs, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Stale: req.Stale})
	if err != nil {
		return err
	}
	var secrets []string
	for _, d := range docs {
		secrets = append(secrets, headerSecrets(d.Document)...)
	}
	versions := bundleVersions{a.Now().UTC(), version.Of(""), map[string]string{}, resp.AgentVersions, map[string]string{}}
	for _, m := range resp.Status.GetServers() {
		versions.Servers[m.Id] = m.Version
	}
	result := proto.CloneOf(resp)
	result.Status, result.AgentVersions = nil, nil
	files := map[string]any{"check.json": result, "status.json": resp.Status, "versions.json": &versions}
	done := a.ShowElapsed("reading the proxies' configuration")
	for _, p := range bundledProxies(resp, req.Workload != "") {
		if config, err := proxyConfig(ctx, c, p.Instance, req.Stale); err != nil {
			versions.Omitted[p.Instance] = status.Convert(err).Message()
		} else {
			files["proxies/"+p.Workload+"/"+p.Instance+".json"] = config
		}
	}
	done()
	archive, err := archiveOf(files, secrets, versions.Written)
	if err = cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	if err := privatefile.Create(path, archive); err != nil {
		return cli.WithHint(fmt.Errorf("cannot write the support bundle: %w", err), "choose another path for --bundle")
	}
	for _, instance := range slices.Sorted(maps.Keys(versions.Omitted)) {
		a.Note("warning: the bundle lacks a proxy: %s", app.Printable(versions.Omitted[instance]))
	}
	a.Note("support bundle written to %s, with the configuration of %d of %s", app.Printable(path),
		len(files)-3, phrase.Count(len(resp.Status.GetProxies()), "proxy", "proxies"))
	return nil
}

// bundledProxies selects the connected proxies that have problems, and then one for each workload. If "all" is true,
// it selects every proxy of a workload.
func bundledProxies(resp *ztv1.CheckResponse, all bool) (out []*ztv1.Proxy) {
	troubled, covered := map[string]bool{}, map[string]bool{}
	for _, p := range resp.Problems {
		troubled[p.Subject+strings.Join(p.Instances[:min(1, len(p.Instances))], "")] = true
	}
	rank := func(p *ztv1.Proxy) int {
		return slices.Index([]bool{troubled[p.Workload+p.Instance], troubled[p.Workload], true}, true)
	}
	for _, p := range slices.SortedStableFunc(slices.Values(resp.Status.GetProxies()), func(a, b *ztv1.Proxy) int { return rank(a) - rank(b) }) {
		if p.Connected && !p.Proxyless && (all || rank(p) == 0 || !covered[p.Workload]) && len(out) < maxBundledProxies {
			out, covered[p.Workload] = append(out, p), true
		}
	}
	return out
}

func proxyConfig(ctx context.Context, c *client.Client, instance string, stale bool) (json.RawMessage, error) {
	resp, err := c.GetProxyConfig(ctx, &ztv1.GetProxyConfigRequest{Instance: instance, Stale: stale})
	if err != nil {
		return nil, err
	}
	var config []byte
	r, err := gzip.NewReader(bytes.NewReader(resp.Config))
	if err == nil {
		config, err = io.ReadAll(io.LimitReader(r, maxConfigBytes))
	}
	if err != nil || !json.Valid(config) {
		return nil, fmt.Errorf("the agent of instance %s sent an invalid or oversized configuration", instance)
	}
	return config, nil
}

// secretHeader matches the names of headers whose values are likely to be secret.
var secretHeader = regexp.MustCompile(`(?i)auth|cookie|credential|key|password|secret|sig|token`)

var celString = regexp.MustCompile(`"([^"]*)"|'([^']*)'`)

// headerSecrets returns the values that a document sets or requires for such headers. Secrets do not belong in a spec, but one that
// is there must not leave with a bundle.
func headerSecrets(d *ztv1.Document) (out []string) {
	const minLength = 6 // shorter values, such as "true", would match unrelated text
	add := func(name string, values ...string) {
		for _, value := range values {
			if secretHeader.MatchString(name) && len(value) >= minLength {
				out = append(out, value)
			}
		}
	}
	for name, values := range d.GetGrant().GetWhen().GetHeaders() {
		add(name, values.GetValues()...)
	}
	expression := d.GetGrant().GetWhen().GetCel()
	for _, literal := range celString.FindAllStringSubmatch(expression, -1) {
		if text := literal[1] + literal[2]; len(text) >= 16 && !strings.HasPrefix(text, "/") {
			add(expression, text)
		}
	}
	for _, rule := range slices.Concat(d.GetEdgeRoute().GetRules(), d.GetServiceRoute().GetRules()) {
		for _, matches := range []map[string]*ztv1.Strings{rule.Headers, rule.Query} {
			for name, values := range matches {
				add(name, values.GetValues()...)
			}
		}
		for name, values := range rule.Query {
			add(name, values.GetValues()...)
		}
		for _, changes := range []*ztv1.HeaderChanges{rule.RequestHeaders, rule.ResponseHeaders} {
			for _, headers := range []map[string]string{changes.GetSet(), changes.GetAdd()} {
				for name, value := range headers {
					add(name, value)
				}
			}
		}
	}
	return out
}

// archiveOf encodes each value as JSON, without the secrets, and returns a compressed tar archive.
func archiveOf(files map[string]any, secrets []string, now time.Time) ([]byte, error) {
	var out bytes.Buffer
	compressed := gzip.NewWriter(&out)
	w := tar.NewWriter(compressed)
	redactor := newRedactor(secrets)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		raw, err := app.ToJSON(files[name])
		if err != nil {
			return nil, err
		}
		var value any
		decoder := json.NewDecoder(bytes.NewReader(raw))
		decoder.UseNumber()
		if err := decoder.Decode(&value); err != nil {
			return nil, err
		}
		content, err := json.MarshalIndent(redacted(value, redactor), "", "  ")
		if err != nil {
			return nil, err
		}
		if err := w.WriteHeader(&tar.Header{Name: "ztmesh-support/" + name, Mode: 0o600, Size: int64(len(content)), ModTime: now}); err != nil {
			return nil, err
		}
		if _, err := w.Write(content); err != nil {
			return nil, err
		}
	}
	err := errors.Join(w.Close(), compressed.Close())
	return out.Bytes(), err
}

// newRedactor returns a replacer for the secrets, in the forms in which a proxy's configuration can have them.
func newRedactor(secrets []string) *strings.Replacer {
	slices.SortFunc(secrets, func(a, b string) int { return len(b) - len(a) })
	var pairs []string
	for _, s := range secrets {
		pairs = append(pairs, s, redactedText, regexp.QuoteMeta(s), redactedText, strings.ReplaceAll(s, "%", "%%"), redactedText)
	}
	return strings.NewReplacer(pairs...)
}

const redactedText = "[redacted]"

func redacted(v any, r *strings.Replacer) any {
	switch v := v.(type) {
	case string:
		return r.Replace(v)
	case []any:
		for i := range v {
			v[i] = redacted(v[i], r)
		}
	case map[string]any:
		out, secret := map[string]any{}, secretHeader.MatchString(headerOf(v))
		for key, value := range v {
			if out[r.Replace(key)] = redacted(value, r); secret && slices.Contains(headerValueFields, key) {
				out[key] = redactedText
			}
		}
		return out
	}
	return v
}

// headerValueFields lists the fields in which Envoy's messages set or match the value of a header. They are redacted too,
// because a proxy that is behind may still have a value that has left the spec.
var headerValueFields = []string{"exact_match", "exact_match_map", "string_match", "value", "value_match"}

// headerOf returns the name of the header that an Envoy message sets or matches, or "".
func headerOf(message map[string]any) string {
	input, _ := message["input"].(map[string]any)
	config, _ := input["typed_config"].(map[string]any)
	for _, field := range []any{config["header_name"], message["key"], message["name"]} {
		if name, ok := field.(string); ok {
			return name
		}
	}
	return ""
}
