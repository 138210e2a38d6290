# The identity provider needs two Exceptions only because the demo runs it on a loopback address and without TLS.
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: demo}
spec:
  issuer: http://127.0.0.41:8080
  audiences: [shop-api]
  jwks: {uri: "http://127.0.0.41:8080/jwks"}
  claims: [{name: groups, kind: list}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: provider-without-tls}
spec:
  finding: plaintext-jwks
  subject: demo
  owner: platform-team
  reason: The demo's identity provider has no certificate.
  until: "2000-01-01T00:00:00Z"
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: provider-address}
spec:
  finding: reserved-address
  subject: demo
  peers: ["127.0.0.41/32"]
  owner: platform-team
  reason: The demo's identity provider runs on this machine.
  until: "2000-01-01T00:00:00Z"
