package sources

import (
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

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
