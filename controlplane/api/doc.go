// Package api serves the control plane's gRPC and REST API to users, CI pipelines, proxies and other servers. It
// authorizes calls, using the table in method_permissions.go, and validates requests. Storage, streaming and
// signing are behind small interfaces that package controlplane implements.
//
// Only the leader makes changes (see package apply). Other servers forward those calls to the leader, so
// clients do not need to be able to reach every server.
//
// A file's prefix names the gRPC service that it implements:
//
//	admin_   AdminService, which ztctl and CI pipelines call
//	node_    NodeService, which agents and joining servers call
//	peer_    PeerService, which servers call on each other
//	edge_    the services for gateways: logins, sessions, access requests, leases and public certificates
//
// A feature that spans services stays in one file, under the service that starts it. For example,
// admin_encryption_key_rotation.go also has the PeerService methods with which the leader distributes a new key.
//
// Files without a prefix hold what the services share. Calls arrive in grpc.go or rest.go, and pass through
// authentication.go, authorization.go and ratelimit_keys.go. server.go declares the Server and its interfaces, and
// kubernetes.go has the methods that package kubernetes calls directly.
//
// Porting from release 8df4afc: the Err variables moved to package apierr, and Submitted to package apply. The
// interfaces gained methods, and Issuer, Keys.Reseal, Proxies.Confirm and Server.Node changed their signatures.
// Absolute and Proxies.Agent are gone. These names were replaced:
//
//	Log.HeardLeader   LastContact
//	Proxies.Of, Tell  Status, WatchLocal
//	TurnedAway        IsRemoved
//	Server.Strangers  RemovedMembers
package api
