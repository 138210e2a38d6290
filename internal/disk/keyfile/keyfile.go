// Package keyfile holds the part of the data key file's format that a recovery needs to pass the keys to a new server ID.
package keyfile

// Purpose returns the purpose with which a key-encryption key seals the data keys of a server. It binds the file to that
// server, and is part of the on-disk format.
func Purpose(server string) string { return "data-keys of server " + server }
