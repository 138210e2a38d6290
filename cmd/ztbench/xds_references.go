package main

import (
	"bytes"
	"cmp"
	"iter"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/anypb"
)

// A referrer is a kind of message that makes Envoy subscribe to a resource if the message's config source is ADS.
type referrer struct {
	to     resourceType
	source protoreflect.Name // the field with the config source
	name   protoreflect.Name // the field with the resource's name; the default is the name of the enclosing message
}

// referrers omits the sources for clusters that load on demand, because the agent answers those requests itself. The
// agent subscribes to the endpoints of all such clusters, so the server sees an Envoy that has loaded everything.
var referrers = map[protoreflect.FullName]referrer{
	"envoy.config.cluster.v3.Cluster.EdsClusterConfig":                {endpointType, "eds_config", "service_name"},
	"envoy.config.core.v3.ExtensionConfigSource":                      {extensionType, "config_source", ""},
	"envoy.extensions.filters.network.http_connection_manager.v3.Rds": {routeType, "config_source", "route_config_name"},
	"envoy.extensions.transport_sockets.tls.v3.SdsSecretConfig":       {secretType, "sds_config", "name"},
}

// adsField is the encoded field "ads" of a config source. A message without these bytes refers to nothing.
var adsField = []byte{3<<3 | byte(protowire.BytesType), 0}

// findReferences calls found for each resource that Envoy subscribes to after it has received the given one. It reads
// the encoded resource, because decoding would take much CPU time from the server.
func findReferences(body *anypb.Any, found func(to resourceType, name string)) error {
	return searchAny(body.GetTypeUrl(), body.GetValue(), found)
}

func searchAny(typeURL string, encoded []byte, found func(resourceType, string)) error {
	if strings.Contains(typeURL, ".rbac.") || !bytes.Contains(encoded, adsField) { // policies are large, and refer to nothing
		return nil
	}
	t, err := protoregistry.GlobalTypes.FindMessageByURL(typeURL)
	if err != nil {
		return err
	}
	return search(encodedMessage{t.Descriptor(), encoded}, encodedMessage{}, found)
}

func search(m, parent encodedMessage, found func(resourceType, string)) error {
	if m.FullName() == "google.protobuf.Any" {
		return searchAny(string(m.field("type_url").bytes), m.field("value").bytes, found)
	}
	if r, ok := referrers[m.FullName()]; ok {
		if m.field(r.source).field("ads").MessageDescriptor != nil {
			found(r.to, cmp.Or(string(m.field(r.name).bytes), string(parent.field("name").bytes)))
		}
		return nil
	}
	for _, inner := range m.fields() {
		if inner.MessageDescriptor != nil && bytes.Contains(inner.bytes, adsField) {
			if err := search(inner, m, found); err != nil {
				return err
			}
		}
	}
	return nil
}

// An encodedMessage is a message, or a string if it has no descriptor.
type encodedMessage struct {
	protoreflect.MessageDescriptor
	bytes []byte
}

// fields yields the message's strings and messages, with the names of their fields.
func (m encodedMessage) fields() iter.Seq2[protoreflect.Name, encodedMessage] {
	return func(yield func(protoreflect.Name, encodedMessage) bool) {
		for rest := m.bytes; len(rest) > 0; {
			number, kind, size := protowire.ConsumeField(rest)
			if size < 0 {
				return
			}
			if f := m.Fields().ByNumber(number); f != nil && kind == protowire.BytesType {
				value, _ := protowire.ConsumeBytes(rest[protowire.SizeTag(number):size])
				if !yield(f.Name(), encodedMessage{f.Message(), value}) {
					return
				}
			}
			rest = rest[size:]
		}
	}
}

// field returns the value of a field, or the zero value if the field is not set.
func (m encodedMessage) field(name protoreflect.Name) (last encodedMessage) {
	for n, value := range m.fields() {
		if n == name {
			last = value
		}
	}
	return last
}
