// Package conformance keeps the Gateway API conformance suite in go.mod. build.sh compiles the suite's own test program.
package conformance

import _ "sigs.k8s.io/gateway-api/conformance" // a tool directive accepts only commands
