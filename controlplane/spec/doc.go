// Package spec parses and validates specs. A spec is the set of YAML or JSON documents that configures a
// mesh. The package converts files into documents, or reports every problem in the files.
//
// The package defines the syntax (kinds, fields, names, references, paths, methods, SPIFFE IDs, expressions
// and requests), the problem codes (codes.go) and the encoding of documents in the Raft log. It also enforces
// the cross-document rules that require no authorization decision. For example, it rejects a grant for
// another namespace's service, a reference to a missing document, methods on a TCP port, and plaintext
// without an Exception.
//
// The package does not evaluate policy. Package policy decides which calls are allowed and whether an
// Assertion passes.
//
// Validation runs in these stages:
//
//   - parse_text.go splits a file into documents, and parse.go parses them, optionally in parallel.
//     parse_size_limits.go declares the limits on their size.
//   - parse_decode.go converts YAML nodes to protobuf and records the position of every value. It reads nodes
//     instead of Go structs or JSON, because nodes preserve positions, duplicate keys and the original text
//     of scalars ("no" stays "no").
//   - parse_schema.go enforces the limits declared in spec.proto.
//   - check_document.go (documentChecker) checks each document in isolation.
//   - check_set.go (setChecker) checks the documents against each other, and check_references.go resolves
//     their references to services.
//
// kinds.go contains the table of document kinds. Each kind's functions are in a file with the prefix kind_,
// such as kind_grant.go. A large kind has a second file for one aspect, such as kind_grant_requests.go. The
// settings for Kubernetes and SPIRE span several kinds, so they have their own files. syntax.go and cel.go
// parse the values that several kinds use, such as references, addresses and expressions.
//
// The package maintains these invariants:
//
//   - It is pure: it does not read the clock, access files or start goroutines. The same input produces the
//     same documents and problems in the same order. All functions are safe for concurrent use, and documents
//     are immutable.
//   - It is strict: any unrecognized input is reported as a problem, and nothing is skipped or guessed.
//   - Its cost is bounded: invalid input uses less than 100 ms of CPU time and 64 MiB of memory. Size, value
//     count and nesting depth are checked before the YAML library parses a document, and validation stops
//     after maxProblems problems.
//   - Its encodings round-trip: Canonical(Parse(YAML(d))) equals Canonical(d), and Decode(Canonical(d))
//     equals d without positions.
//
// Porting from release 8df4afc: Code, Codes and ParseID are gone. These names were replaced:
//
//	CheckSome          CheckSubset
//	Document.Operator  ByOperator
//	Expr.SpeaksOf      Reads
//	Key.Less           Compare
package spec
