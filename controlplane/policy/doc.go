// Package policy makes the mesh's authorization decisions. It loads the documents of a spec into an Index,
// which serves all queries about them.
//
//	Index          the indexed documents, created by New and With
//	Decide         the decision for one request, with a reason and hints
//	Inbound        the policy that a workload's proxies enforce on incoming calls
//	Destinations   the services that a workload's proxies can call
//	Route          the rule with which a gateway handles a request
//	RouteOfCall    the rule of a ServiceRoute that handles a call
//	Visit          the outcome of a request for a public URL
//	Touched        the workloads whose proxy configuration a change affects
//	Closed         the open connections that a change terminates
//	WhoCan         the callers that may send a request
//	WhatCan        the services that a caller may call
//	ChainsFrom     the services and Credentials that a caller can reach in several hops; ChainsTo is the reverse
//	Diff           the requests whose decision a change alters
//	RunTests       the results of the tests and statements in Assertions
//
// Package compile builds proxy configurations from an Index, package store persists the documents, and
// spec.Check rejects invalid documents. Invalid documents still have a defined meaning in this package, so
// that they never cause a function to fail. They fail closed: an invalid Grant allows less than it specifies,
// and an invalid Block denies more.
//
// Every result about a port derives from the same two functions. Index.rules returns the requests that grants
// allow on the port, and Index.effectOf returns the requests that a Block denies. Decisions, configurations,
// and hints therefore always agree.
//
// A file's prefix names its part of the package:
//
//	index       the Index, its keys, and the lookup of callers and rules
//	kind_       the indexed form of each document kind; kinds.go contains the table of kinds
//	match_      the matching of paths, hosts, users and conditions
//	decide      the decision for one request or connection, with its hints and remedies
//	proxy_      the input to proxy configurations, and the proxies and connections that a change affects
//	egress_     calls to external services, including those through a forward proxy or an egress gateway
//	gateway_    requests that enter the mesh through a gateway
//	login       the rights and claims that a login provides
//	query_      Can, WhoCan, WhatCan, Visit and the chains of several hops
//	diff        the comparison of two specs as sets of requests
//	assertion   the tests and statements of Assertions
//	lint        warnings about valid documents
//
// Invariants:
//   - A request that no grant allows is denied.
//   - An Index depends only on its set of documents. New(docs) equals the result of any sequence of With
//     calls that produces the same documents, in any order.
//   - The package never reads the clock; the time is always an argument. Blocks and Exceptions are active as
//     long as they are in an Index, and WithoutExpired removes the expired ones.
//   - Lists in results are sorted.
//
// All functions are pure and safe for concurrent use.
//
// Porting from release 8df4afc: the Code constants moved to package spec, the warnings with the prefix Warn.
// Index.Inbound returns all ports, and InboundPort has their blocks, hosts and rules. Index.LintOf takes keys,
// Index.Callers takes rules, and Trust.Bundles holds DER. Index.HasShadow, Index.Segment and Port.EncodedPaths are
// gone. These names were replaced:
//
//	NormalizePath, NormalizeEncodedPath  CanonicalPaths (a rule must match every form)
//	Index.Authorizer                     Inbound.Authorizer
//	Index.Lift, Strip, TimeChanged       WithoutExpired, StripHeaders, ChangedByTime
//	OneOf                                HeaderValues, UserClaim
//	Users.ACR, AMR, Subjects             elements of Users.Claims
//	Provider.Inline, URI                 InlineKeys, KeysURI
package policy
