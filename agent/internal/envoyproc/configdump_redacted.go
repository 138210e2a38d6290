package envoyproc

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// maxRedactedConfig keeps a compressed configuration below the size limit of an agent's messages.
const maxRedactedConfig = 900 << 10

// sharedSections lists the sections of a configuration dump that may leave the host. The others include the secrets and
// the bootstrap configuration, to which an operator may have added anything.
var sharedSections = []string{"ClustersConfigDump", "EcdsConfigDump", "EndpointsConfigDump", "ListenersConfigDump", "RoutesConfigDump"}

// secretFields lists the fields that can hold a key or a credential. Envoy itself redacts only some of them.
var secretFields = []string{"credential_provider", "generic_secret", "inline_bytes", "password", "private_key"}

// RedactedConfig returns Envoy's version and active configuration without secrets, as JSON that is compressed with gzip.
func (c *Admin) RedactedConfig(ctx context.Context) ([]byte, error) {
	var info struct {
		Version string `json:"version"`
	}
	var dump struct {
		Version string           `json:"envoy_version"`
		Configs []map[string]any `json:"configs"`
	}
	for path, into := range map[string]any{"/server_info": &info, "/config_dump?include_eds": &dump} {
		body, err := c.Get(ctx, path)
		if err != nil {
			return nil, err
		}
		if err := json.Unmarshal(body, into); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}
	dump.Version = info.Version
	dump.Configs = slices.DeleteFunc(dump.Configs, func(section map[string]any) bool {
		redact(section)
		kind, _ := section["@type"].(string)
		return !slices.Contains(sharedSections, kind[strings.LastIndexByte(kind, '.')+1:])
	})
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	if err := errors.Join(json.NewEncoder(w).Encode(dump), w.Close()); err != nil {
		return nil, err
	}
	if out.Len() > maxRedactedConfig {
		return nil, fmt.Errorf("the compressed configuration has %d bytes, but the limit is %d", out.Len(), maxRedactedConfig)
	}
	return out.Bytes(), nil
}

func redact(v any) {
	switch v := v.(type) {
	case []any:
		for _, element := range v {
			redact(element)
		}
	case map[string]any:
		for name, value := range v {
			if slices.Contains(secretFields, name) {
				v[name] = "[redacted]"
			} else {
				redact(value)
			}
		}
	}
}
