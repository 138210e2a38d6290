package view

import (
	"crypto/x509"
	"encoding/json"

	"github.com/go-jose/go-jose/v4"

	"github.com/ztmesh/ztmesh/store/state"
)

// Values of the "use" parameter of a JWT-SVID key, for SPIFFE bundles and for OpenID Connect.
const (
	UseSPIFFE = "jwt-svid"
	UseOpenID = "sig"
)

// JWTKeySet returns the public keys for the mesh's JWT-SVIDs as a JWK Set (RFC 7517, section 5), or nil if
// there are none.
func JWTKeySet(st *state.State, use string) []byte {
	var set jose.JSONWebKeySet
	for k := range st.JWTKeys() {
		pub, err := x509.ParsePKIXPublicKey(k.GetPublicKey())
		if err != nil {
			continue // this version does not support the key type
		}
		key := jose.JSONWebKey{Key: pub, KeyID: k.GetId(), Use: use, Algorithm: string(jose.ES256)}
		if key.Valid() {
			set.Keys = append(set.Keys, key)
		}
	}
	if set.Keys == nil {
		return nil
	}
	raw, err := json.Marshal(set)
	if err != nil {
		return nil // unreachable: every key is valid
	}
	return raw
}

// LoginKeySet returns the public keys that verify login tokens as a JWK Set, or "" if there are none.
func LoginKeySet(st *state.State) string {
	var set jose.JSONWebKeySet
	for _, k := range st.LoginKeys().GetKeys() {
		pub, err := x509.ParsePKIXPublicKey(k.GetPublicKey())
		if key := (jose.JSONWebKey{Key: pub, KeyID: k.GetId(), Use: UseOpenID, Algorithm: string(jose.ES256)}); err == nil && key.Valid() {
			set.Keys = append(set.Keys, key)
		}
	}
	raw, err := json.Marshal(set)
	if err != nil || set.Keys == nil {
		return ""
	}
	return string(raw)
}
