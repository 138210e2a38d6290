// Package agent runs alongside an Envoy proxy. It enrolls a workload instance with a join token, renews the
// instance's certificates, serves them to Envoy, and keeps Envoy running.
//
// The package manages the instance's private keys, the data directory, Envoy's bootstrap configuration, the
// Unix socket that serves certificates over SDS, and the Envoy process. It does not interpret listeners,
// clusters or policies. Package relay forwards Envoy's xDS requests to the control plane.
//
// The data directory has mode 0700 and contains these files, each with mode 0600:
//
//	agent.json        the registered instance; written last to mark the directory as complete
//	enrolling.json    the instance ID and key during enrollment
//	node.pem          the key and certificate that identify the instance to the control plane
//	svid.pem          the workload's key and certificate
//	roots.pem         the cluster's root certificates
//	accepted.xds      the configuration that Envoy has accepted; contains no secrets
//	trust.json        the trust bundles for the Workload API
//	unreported.json   the traffic counts that no server had accepted when the agent stopped
//	bootstrap.json    Envoy's bootstrap configuration; contains no secrets
//	sds.sock          serves zt/svid over delta SDS, and also zt/node and zt/control-bundle
//	                  for proxies started by the agent of commit 8df4afc
//	xds.sock          forwards Envoy's requests to a server, and receives Envoy's traffic counts
//	envoy-admin.sock  Envoy's admin interface
//	envoy-reset.sock  Envoy's interface for resetting connections, if the agent lacks CAP_NET_ADMIN
//	lock              locked by the running agent
//	reserve           disk space for replacing the other files while the disk is full
//
// If the sockets cannot be created in the data directory, they are in a private directory on another file
// system (see datadir.RuntimeFiles).
//
// Invariants:
//   - The instance ID and key are written to disk before the join token is sent. An agent that crashes at any
//     point therefore enrolls again as the same instance.
//   - The node key never changes during the life of the instance. Each workload certificate has a new key.
//   - A certificate is verified before use. It must match this instance, this workload and these keys, and it
//     must chain to this cluster's roots.
//   - A join token is sent only to a server of the cluster that the token pins, and never after it has been
//     redeemed.
//   - An agent with valid certificates starts without the control plane, and so does its proxy.
//   - A join token is sent only after the agent has checked that this host can run the instance.
//   - A failed write never stops an enrolled agent, and leaves the file's previous content intact. Each key is
//     stored in one file with its certificate, so the files on disk always allow a restart.
//   - An Envoy process never outlives the Run call that started it.
//
// The entry points, which cmd/ztagent uses, are New, Run, Deregister and ReadStatus.
package agent
