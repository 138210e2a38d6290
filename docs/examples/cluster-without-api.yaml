# A Kubernetes cluster whose API the servers cannot reach. The servers verify the service account tokens of its pods with
# the public keys of the cluster's token issuer. The audience is "ztmesh/" followed by the trust domain.
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: factory}
spec:
  issuer: https://oidc.factory.example
  audiences: [ztmesh/shop.example]
  jwks: {uri: "https://oidc.factory.example/openid/v1/jwks"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: shop.example
  kubernetes: [{name: factory, provider: factory}]
