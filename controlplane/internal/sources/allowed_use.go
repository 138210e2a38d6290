package sources

import (
	"cmp"
	"fmt"
	"net/url"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// permit describes where and how the owner of a secret allows its value to go.
// Without it, any editor of a Credential could send every secret that the servers can read to a host of their own.
type permit struct {
	hosts     []string // each is host or host:port
	via       string   // if set, the only gateway that may hold the value
	customTLS bool
	use       *ztv1.Credential // only its header, oauth and aws fields count; if none is set, every use is allowed

	names settingNames
}

// settingNames has the names under which a source spells the fields of a permit.
// The field use is the prefix of the names header, oauth and aws.
type settingNames struct{ hosts, via, customTLS, use string }

// check returns a withdrawal unless the permit covers every place to which a binding sends a value.
func (p permit) check(b policy.Binding) error {
	if p.via != "" && spec.IsGatewayCredential(b.Type) { // any gateway in the Credential's namespace could use the value
		return withdrawf("remove "+p.names.via+", which applies only to egress gateways", "the source authorizes only the gateway %s to hold the value", p.via)
	}
	for _, host := range b.Hosts {
		if !p.allows(host, "") {
			return withdrawf("add "+host+" to "+p.names.hosts, "the source does not authorize the host %s", host)
		}
	}
	if token, err := url.Parse(b.TokenURL); b.TokenURL != "" {
		if err != nil {
			return withdrawf("correct oauth.tokenURL", "the token URL is not valid")
		}
		if err := p.checkServer(strings.ToLower(token.Hostname()), cmp.Or(token.Port(), "443"), b.TokenCAs != nil); err != nil {
			return err
		}
	}
	for _, r := range b.Routes {
		if p.via != "" && r.Via != p.via {
			return withdrawf("set via: "+p.via+" in every service that uses the Credential, or change "+p.names.via,
				"the source authorizes only the gateway %s to hold the value", p.via)
		}
		for _, host := range r.Hosts {
			for _, port := range r.Ports {
				if err := p.checkServer(host, fmt.Sprint(port), r.Plaintext || r.CAs != nil); err != nil {
					return err
				}
			}
		}
	}
	return p.checkUse(b)
}

func (p permit) checkServer(host, port string, customTLS bool) error {
	if !p.allows(host, port) {
		return withdrawf("add "+host+":"+port+" to "+p.names.hosts, "the source does not authorize %s:%s", host, port)
	}
	if customTLS && !p.customTLS {
		return withdrawf("set "+p.names.customTLS+" to true", "%s has a private CA or no TLS, which the source does not authorize", host)
	}
	return nil
}

// allows reports whether the permit lists a host and port. An empty port matches any port.
func (p permit) allows(host, port string) bool {
	for _, entry := range p.hosts {
		name, only, _ := strings.Cut(strings.ToLower(entry), ":")
		if spec.HostsCover([]string{name}, host) && (only == "" || port == "" || only == port) {
			return true
		}
	}
	return false
}

// withdrawal is a definite reason why a Credential must have no value. Any other error leaves the stored value in
// place, because the source may only be unreachable.
type withdrawal struct{ problem, hint string }

func (w *withdrawal) Error() string { return w.problem }

func withdrawf(hint, format string, args ...any) error {
	return &withdrawal{fmt.Sprintf(format, args...), hint}
}

// useAnnotation is the prefix of the annotations that restrict how a Secret's value is sent. The rest of the name is a
// Credential type, and the value is the Credential's field of that name as JSON.
const useAnnotation = "ztmesh.dev/"

// annotatedUse returns the settings that a Secret's annotations require of a Credential.
func annotatedUse(annotations map[string]string) (*ztv1.Credential, error) {
	use := &ztv1.Credential{}
	for _, kind := range []string{spec.CredentialHeader, spec.CredentialOAuth, spec.CredentialAWS} {
		text, ok := annotations[useAnnotation+kind]
		if !ok {
			continue
		}
		fields := use.ProtoReflect()
		if protojson.Unmarshal([]byte(text), fields.Mutable(fields.Descriptor().Fields().ByJSONName(kind)).Message().Interface()) != nil {
			return nil, withdrawf(`write the Credential's field as JSON, as in `+useAnnotation+`header={"name":"authorization","prefix":"Bearer "}`,
				"the Secret's annotation %s is not valid", useAnnotation+kind)
		}
	}
	return use, nil
}

// restrictsUse reports whether the permit names a header, an OAuth client or an AWS service.
func (p permit) restrictsUse() bool { return proto.Size(p.use) > 0 }

// checkUse returns a withdrawal unless the permit covers the way in which a binding sends a value.
func (p permit) checkUse(b policy.Binding) error {
	if !p.restrictsUse() {
		return nil
	}
	kind := spec.CredentialType(p.use)
	if kind == "" {
		return withdrawf("keep only one of "+p.names.use+"header, oauth and aws", "the source names several types of Credential")
	}
	if why := policy.UseExceeded(p.use, b); why != "" {
		return withdrawf("make the Credential's settings match "+p.names.use+kind, "the source does not authorize the Credential's settings, in which %s", why)
	}
	return nil
}
