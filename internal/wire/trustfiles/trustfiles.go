// Package trustfiles names the trust bundles that an agent writes for its application, and the environment variables
// that make clients use them.
package trustfiles

import "path"

// The files in the agent's trust directory.
const (
	Bundle    = "bundle.pem"
	JavaStore = "truststore.p12"
)

// Variable is an environment variable.
type Variable struct{ Name, Value string }

// Environment returns the variables that point common clients to the bundles in a directory.
func Environment(dir string) (out []Variable) {
	for _, name := range []string{
		"SSL_CERT_FILE", "CURL_CA_BUNDLE", "GIT_SSL_CAINFO", "REQUESTS_CA_BUNDLE", "AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS",
		"GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
	} {
		out = append(out, Variable{name, path.Join(dir, Bundle)})
	}
	return append(out, Variable{"JAVA_TOOL_OPTIONS", "-Djavax.net.ssl.trustStore=" + path.Join(dir, JavaStore)})
}
