package state

import (
	"cmp"
	"fmt"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// formatUnsaid is the log format that a server is assumed to support if its record does not specify a format.
// Such a record comes from a version that predates format reporting. The last of those versions supported
// format 2.
const formatUnsaid = 2

// A Feature is a capability that log entries may use only after every cluster member supports it.
type Feature string

// The features that depend on the log format. Each value is a short description of the feature.
const (
	Retired    Feature = "names that are not to be used again yet"
	Proposals  Feature = "proposals"
	Replicas   Feature = "read replicas"
	AuditChain Feature = "the audit log"
	Places     Feature = "zones and weights"
	Ahead      Feature = "changes validated on top of others that are not agreed on yet"
	Rotation   Feature = "root keys under another key-encryption key"

	InstanceStates   Feature = "instances that leave or are suspended"
	DialAddresses    Feature = "addresses that peers dial in the place of an instance's own"
	Attestation      Feature = "how instances were attested"
	Interception     Feature = "instances that intercept their calls"
	Proxyless        Feature = "applications without an Envoy"
	VirtualAddresses Feature = "virtual addresses of services"
	AdminKeys        Feature = "the keys of admins"
	InstanceKeys     Feature = "instances that renew with another key"
	JudgedAgain      Feature = "rights that are judged again when a change is applied"
	NewFields        Feature = "documents with new fields"
	AppliedFiles     Feature = "what the files of an apply were about"
	Roots            Feature = "changes of the roots"
	Bundles          Feature = "bundles of trust domains"
	JWTKeys          Feature = "keys of JWT-SVIDs"
	Logins           Feature = "admins who log in with a token"

	NewerFields       Feature = "documents with fields that were added in format 5"
	ReleasedAddresses Feature = "reusing the virtual addresses of deleted services"
	AdminOrigins      Feature = "recording who added an admin"
	ProvenAddresses   Feature = "the observed source addresses of instances"
	ScopedEvidence    Feature = "recording used attestation data for each namespace"
	ReplacedEvidence  Feature = "enrolling a reinstalled machine before its earlier attestation data expires"
	ScopedKeys        Feature = "separate idempotency keys for each editor"
	EgressAddresses   Feature = "changing the egress address of an instance"
	DefaultRouting    Feature = "the default routing mode of a cluster"
	ServiceEndpoints  Feature = "session affinity and individual pods of Kubernetes Services"
	CredentialValues  Feature = "the values of Credentials"
	EdgeState         Feature = "logins, ACME certificates and access requests at edge gateways"

	Format6Fields    Feature = "documents with fields that were added in format 6"
	RefreshClients   Feature = "recording which OAuth clients have received refresh tokens"
	VerifiedNames    Feature = "recording whether the name in an access request is verified"
	FirstIssues      Feature = "recording when a host got its first ACME certificate"
	FurtherAddresses Feature = "the further addresses of instances"
	JoiningInstances Feature = "recording that an instance is joining"
	InstanceNames    Feature = "the names of instances"
	Subsets          Feature = "the subsets of instances"
	ServiceAddresses Feature = "the external addresses, node ports, traffic policies and IPv6 addresses of Kubernetes Services"

	Format7Fields Feature = "documents with fields that were added in format 7"
	Standby       Feature = "calls to disconnected instances"
	// ReplicatedSessions adds nothing to the log. The format only shows that a server is new enough.
	ReplicatedSessions Feature = "copying the sessions at gateways to all servers"
)

// Format returns the oldest format that supports the feature.
func (f Feature) Format() uint32 {
	switch f {
	case Retired, Proposals:
		return 2
	case Replicas, AuditChain, Ahead, Places, Rotation:
		return 3
	case InstanceStates, DialAddresses, Attestation, Interception, Proxyless, VirtualAddresses, AdminKeys, InstanceKeys, JudgedAgain, NewFields, AppliedFiles,
		Roots, Bundles, JWTKeys, Logins:
		return 4
	case NewerFields, ReleasedAddresses, AdminOrigins, ProvenAddresses, ScopedEvidence, ScopedKeys, EgressAddresses, DefaultRouting, ServiceEndpoints,
		CredentialValues, EdgeState, ReplacedEvidence:
		return 5
	case Format6Fields, RefreshClients, VerifiedNames, FirstIssues, FurtherAddresses, JoiningInstances, InstanceNames, Subsets, ServiceAddresses:
		return 6
	case Format7Fields, Standby, ReplicatedSessions:
		return 7
	}
	return Format + 1 // No server supports an unknown feature.
}

// FieldsOf returns the feature that stands for the document fields that a log format introduced.
func FieldsOf(format uint32) Feature {
	switch {
	case format >= Format7Fields.Format():
		return Format7Fields
	case format >= Format6Fields.Format():
		return Format6Fields
	case format >= NewerFields.Format():
		return NewerFields
	}
	return NewFields
}

// FormatError is returned when an entry or a feature requires a format that a cluster member cannot read. The
// operation had no effect. Upgrade or remove that member.
type FormatError struct {
	Needs, Reads    uint32
	Server, Version string // the member with the oldest format; Version may be empty
}

func (e *FormatError) Error() string {
	version := cmp.Or(e.Version, "unknown version")
	return fmt.Sprintf("this operation requires log format %d, but server %s (%s) supports only formats up to %d", e.Needs, e.Server, version, e.Reads)
}

// Reads returns the newest format that a server can read, according to its record.
func Reads(v *logv1.Server) uint32 { return cmp.Or(v.GetFormat(), formatUnsaid) }

// Lowest returns the newest log format that every server can read, and the server that imposes this limit.
// The returned server is nil if there are no servers. Each server's record in the state specifies the newest
// format that the server can read. The optional map, keyed by server ID, holds more recent reports from the
// servers and takes precedence over the records.
func (s *State) Lowest(heard map[string]uint32) (format uint32, who *logv1.Server) {
	format = Format
	for v := range s.Servers() {
		if reads := cmp.Or(heard[v.GetId()], Reads(v)); who == nil || reads < format {
			format, who = reads, v
		}
	}
	return format, who
}

// Readable returns a *FormatError if any server cannot read the given log format. Each server's record in the
// state specifies the newest format that the server can read. The optional map, keyed by server ID, holds
// more recent reports from the servers and takes precedence over the records.
func (s *State) Readable(format uint32, heard map[string]uint32) error {
	if format <= formatUnsaid {
		return nil
	}
	lowest, who := s.Lowest(heard)
	if who == nil || lowest >= format {
		return nil
	}
	return &FormatError{Needs: format, Reads: lowest, Server: who.GetId(), Version: who.GetVersion()}
}
