package xds

// overrideHeaders returns the headers that some frameworks use to override a request's path or method. They
// are unsafe because the policy authorizes only the original path and method.
func overrideHeaders() []string {
	return []string{
		"x-http-method", "x-http-method-override", "x-method-override",
		"x-original-url", "x-rewrite-url",
	}
}
