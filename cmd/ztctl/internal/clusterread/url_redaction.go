package clusterread

import "regexp"

var urlCredentials = regexp.MustCompile(`^((?:\S+ )?[\w+:]+://)[^/ ]*@`)

// WithoutCredentials removes the user and the password from the URL in a request for the Why method. Users paste
// connection strings, and the servers do not need those parts.
func WithoutCredentials(request string) string { return urlCredentials.ReplaceAllString(request, "$1") }
