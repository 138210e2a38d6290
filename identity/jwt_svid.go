package identity

import (
	"errors"
	"fmt"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
)

// MaxJWTLife is the maximum lifetime of a JWT-SVID and the upper limit for Mesh.jwtTTL.
const MaxJWTLife = time.Hour

// JWTClaims holds the subject, audiences, issuer and lifetime of a JWT-SVID.
type JWTClaims struct {
	Subject   string // SPIFFE ID
	Audiences []string
	Issuer    string // optional
	Life      time.Duration
}

// IssueJWT issues a JWT-SVID (SPIFFE JWT-SVID, section 3) signed with key. Verifiers look up the key by
// keyID.
func (s Signing) IssueJWT(key PrivateKey, keyID string, c JWTClaims) (token string, notAfter time.Time, err error) {
	if c.Subject == "" || len(c.Audiences) == 0 || c.Life <= 0 || c.Life > MaxJWTLife {
		return "", notAfter, errors.New("issue JWT-SVID: a subject, an audience and a positive lifetime of at most one hour are required")
	}
	signer, err := keyHash(key.Public())
	if err != nil {
		return "", notAfter, fmt.Errorf("issue JWT-SVID: %w", err)
	}
	jws, err := jose.NewSigner(
		jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: key.get(), KeyID: keyID}},
		(&jose.SignerOptions{}).WithType("JWT"),
	)
	if err != nil {
		return "", notAfter, errors.New("issue JWT-SVID: the signing key is not a P-256 key") // err is dropped because it may quote the key
	}
	now, id := s.Now().UTC().Truncate(time.Second), newSerial().Text(16)
	notAfter = now.Add(c.Life).Truncate(time.Second)
	if err := s.Log(Issuance{
		Time: s.Now().UTC(), Kind: "jwt", Subject: c.Subject, Audiences: c.Audiences, Serial: id, NotBefore: now, NotAfter: notAfter, Issuer: signer,
	}); err != nil {
		return "", notAfter, fmt.Errorf("issue JWT-SVID for %s: record the issuance in the journal: %w", c.Subject, err)
	}
	token, err = jwt.Signed(jws).Claims(jwt.Claims{
		Issuer: c.Issuer, Subject: c.Subject, Audience: c.Audiences, ID: id,
		IssuedAt: jwt.NewNumericDate(now), Expiry: jwt.NewNumericDate(notAfter),
	}).Serialize()
	if err != nil {
		return "", notAfter, fmt.Errorf("issue JWT-SVID for %s: %w", c.Subject, err)
	}
	return token, notAfter, nil
}
