# Machines and CI jobs that enroll with a JWT from their platform. Keep the pair of documents that you need.

# Google Cloud: every VM of the project shop-prod can run shop/orders.
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: google}
spec:
  issuer: https://accounts.google.com
  audiences: [ztmesh]
  jwks: {uri: "https://www.googleapis.com/oauth2/v3/certs"}
  claims:
  - {name: project, path: [google, compute_engine, project_id]}
  - {name: machine, path: [google, compute_engine, instance_id]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  attest:
    tokens: [{users: {provider: google, claims: {project: [shop-prod]}}, instanceClaim: machine}]
---
# Azure: register an application in your tenant, and select machines by the object ID of their managed identity.
# For version 2 tokens, the issuer is https://login.microsoftonline.com/TENANT/v2.0, the keys are at
# /TENANT/discovery/v2.0/keys, and the audience has no "api://".
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: azure}
spec:
  issuer: https://sts.windows.net/TENANT/
  audiences: ["api://APPLICATION-ID"]
  jwks: {uri: "https://login.microsoftonline.com/TENANT/discovery/keys"}
  claims: [{name: identity, path: [oid]}, {name: machine, path: [xms_mirid]}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: billing}
spec:
  attest:
    tokens: [{users: {provider: azure, claims: {identity: [OBJECT-ID]}}, instanceClaim: machine}]
---
# GitHub Actions: one workflow can run shop/deploy after a push to main.
# The rule does not use sub, because the format of that claim depends on when the repository was created.
# For GitLab, the issuer is your GitLab URL, the keys are at /oauth/discovery/keys, and id_tokens provides the JWT.
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: github}
spec:
  issuer: https://token.actions.githubusercontent.com
  audiences: [ztmesh]
  jwks: {uri: "https://token.actions.githubusercontent.com/.well-known/jwks"}
  claims: [{name: repository_id}, {name: ref}, {name: event_name}, {name: workflow_ref}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: deploy}
spec:
  attest:
    tokens:
    - users:
        provider: github
        claims:
          repository_id: ["123456"]
          ref: [refs/heads/main]
          event_name: [push]
          workflow_ref: [corp/shop/.github/workflows/deploy.yml@refs/heads/main]
