package spec_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestExternalFormatAndProtocol checks which external services an older server must not receive, and their default protocol.
func TestExternalFormatAndProtocol(t *testing.T) {
	for fields, want := range map[string]struct {
		format   uint32
		protocol string
	}{
		`hosts: [a.example, b.example], port: 5432`:                {3, "http"},
		`hosts: [a.example], port: 1, protocol: tcp`:               {3, "tcp"},
		`hosts: [a.example, b.example], port: 1, protocol: tcp`:    {5, "tcp"},
		`hosts: ["*.a.example"], port: 443`:                        {5, "http"},
		`hosts: [a.example], ports: [443]`:                         {5, "http"},
		`hosts: [a.example], port: 443, tls: {passthrough: true}`:  {5, "http"},
		`hosts: [a.example], port: 5432, tls: {passthrough: true}`: {5, "tcp"},
		`hosts: [a.example], port: 3306, tls: {passthrough: true}`: {5, "tcp"},
		`addresses: [10.0.0.1], port: 80, tls: {disabled: true}`:   {5, "tcp"},
	} {
		text := "{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: x}, spec: {external: {" + fields + "}}}"
		docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text)}})
		if len(problems) > 0 {
			t.Fatal(problems)
		}
		format, _ := docs[0].Format()
		if protocol := spec.ExternalProtocol(docs[0].GetService().GetExternal()); format != want.format || protocol != want.protocol {
			t.Errorf("%s: got format %d and protocol %s, want %v", fields, format, protocol, want)
		}
	}
}
