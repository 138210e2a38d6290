package policy

// Has reports whether a request is in the set.
func (m Move) Has(request Request) bool {
	path, decoded, _ := readPath(request.Path)
	return m.holds(&probe{request, path, decoded})
}
