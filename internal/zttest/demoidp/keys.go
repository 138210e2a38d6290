package demoidp

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"errors"
	"slices"

	"github.com/go-jose/go-jose/v4"
)

// The typ headers of the provider's tokens.
const (
	idType     = "JWT"
	accessType = "at+jwt"
	logoutType = "logout+jwt"
)

// RotateKey starts signing with a new key. The old keys remain published until DropOldKeys is called.
func (p *Provider) RotateKey() {
	key := jose.JSONWebKey{Key: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), KeyID: rand.Text(), Algorithm: string(jose.ES256), Use: "sig"}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.keys = slices.Insert(p.keys, 0, key)
}

// DropOldKeys stops publishing every key except the current one.
func (p *Provider) DropOldKeys() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.keys = p.keys[:1]
}

// Keys returns the published keys as a JWK Set.
func (p *Provider) Keys() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	var set jose.JSONWebKeySet
	for _, k := range p.keys {
		set.Keys = append(set.Keys, k.Public())
	}
	return string(must(json.Marshal(set)))
}

// Sign returns a JWT with exactly the given claims.
func (p *Provider) Sign(claims map[string]any) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.sign(idType, claims)
}

// Verify returns the claims of a JWT that one of the published keys has signed. It does not check the claims.
func (p *Provider) Verify(token string) (map[string]any, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	claims, _, err := p.verify(token)
	return claims, err
}

// sign returns a JWT. The caller must hold p.mu.
func (p *Provider) sign(typ jose.ContentType, claims map[string]any) string {
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: p.keys[0]}, new(jose.SignerOptions).WithType(typ)))
	return must(must(signer.Sign(must(json.Marshal(claims)))).CompactSerialize())
}

// verify returns the claims and the typ header of a JWT. The caller must hold p.mu.
func (p *Provider) verify(token string) (claims map[string]any, typ string, err error) {
	signed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil {
		return nil, "", err
	}
	typ, _ = signed.Signatures[0].Header.ExtraHeaders[jose.HeaderType].(string)
	for _, k := range p.keys {
		if payload, err := signed.Verify(k.Public()); err == nil {
			err = json.Unmarshal(payload, &claims)
			return claims, typ, err
		}
	}
	return nil, "", errors.New("none of the provider's keys verifies the signature")
}
