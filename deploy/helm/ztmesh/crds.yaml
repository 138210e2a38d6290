# Generated from proto/zt/v1alpha1/spec.proto by `make generate`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: assertions.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Assertion
    plural: assertions
    shortNames:
      - ztassertions
    singular: assertion
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Assertion defines tests and invariants for the spec. A change to the Assertion's namespace is rejected if the change would make any of them fail.
          properties:
            spec:
              properties:
                always:
                  description: Requests that must always be allowed. The Assertion fails unless enforced grants allow these requests at all times, for all end users and under all conditions. Only grants are considered, so a Block that denies the requests does not cause a failure. If a gateway's routes do not forward them, the result is a warning.
                  items:
                    properties:
                      from:
                        description: The callers, written like a grant's `from`, but without `users`.
                        nullable: true
                        properties:
                          anonymous:
                            description: If true, the requests through the gateways need no user. In a `never` statement, the field selects only the requests without a user, and `gateways` defaults to every gateway.
                            nullable: true
                            type: boolean
                          anyWorkload:
                            description: If true, selects every workload in the mesh's trust domain.
                            nullable: true
                            type: boolean
                          gateways:
                            description: Selects the requests that arrive through the listed EdgeGateways, each written as name or namespace/name. No other field selects a gateway. A grant must also set either `users` or `anonymous`. In a `never` statement, "*" selects every gateway. In a grant, namespace/* selects all current and future gateways of that namespace.
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                          namespaces:
                            description: Selects every workload in the listed namespaces.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          segments:
                            description: Selects every workload in the listed segments.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          spiffeIDs:
                            description: Selects callers by their exact SPIFFE IDs. This is the only way to select identities from federated trust domains.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          users:
                            description: Requires the request to carry the JWT of a matching end user, on whose behalf the caller acts. The end user can be a machine outside the mesh, or a person.
                            nullable: true
                            properties:
                              acr:
                                description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              amr:
                                description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  maxItems: 1024
                                  minItems: 1
                                  nullable: true
                                  type: array
                                description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                                maxProperties: 16
                                nullable: true
                                type: object
                              maxAge:
                                description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                                maxLength: 32
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                  - message: must be from 1s to 8760h
                                    rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                              provider:
                                description: The name of the IdentityProvider that issues the JWT.
                                maxLength: 63
                                minLength: 1
                                nullable: true
                                type: string
                              subjects:
                                description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                                items:
                                  type: string
                                maxItems: 1024
                                nullable: true
                                type: array
                            required:
                              - provider
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          workloads:
                            description: Selects the listed workloads, each written as name or namespace/name.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      to:
                        description: The services and requests that the statement covers, in the same syntax as a grant's `to` field. The services can be in any namespace. If `ports` is omitted, the statement covers every port.
                        nullable: true
                        properties:
                          allServices:
                            description: If true, selects every service in the mesh. Only grants in namespace "mesh" can set this field.
                            nullable: true
                            type: boolean
                          except:
                            description: Requests to exclude from this grant, even if they match its other fields. Other grants may still allow these requests. Not supported on TCP ports.
                            items:
                              properties:
                                methods:
                                  description: 'The HTTP methods or gRPC methods (`pkg.Service/Method` or `pkg.Service/*`) to exclude. Default: all methods.'
                                  items:
                                    type: string
                                  maxItems: 64
                                  nullable: true
                                  type: array
                                paths:
                                  description: 'The paths to exclude. Each entry also covers the same path with a trailing slash, and all of its subpaths. If this field is set, the grant also excludes every canonical path that contains "%", ";" or "//", because an application could treat such a path as another spelling of an excluded path. Default: the listed methods are excluded on all paths.'
                                  items:
                                    type: string
                                  maxItems: 64
                                  nullable: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 64
                            nullable: true
                            type: array
                          methods:
                            description: 'The allowed HTTP methods or gRPC methods (`pkg.Service/Method` or `pkg.Service/*`). Allowing GET does not allow HEAD or OPTIONS. CONNECT and TRACE are always denied. Default: every method except CONNECT and TRACE.'
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          namespaces:
                            description: Selects every service in the listed namespaces. Only grants in namespace "mesh" can set this field.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          paths:
                            description: 'The allowed paths. Each must be absolute and canonical, with at most 16 segments. "*" or "{name}" matches one non-empty segment, and a final "**" matches the rest of the path. For example, "/a/**" matches /a, /a/ and /a/b/c. Matching is case-sensitive and ignores the query string. Not supported on TCP or gRPC ports. Default: all paths, unless `userPaths` is set.'
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          ports:
                            description: The names of the ports that may be called. Required if a service has several ports, or if `namespaces` or `allServices` is set.
                            items:
                              type: string
                            maxItems: 32
                            nullable: true
                            type: array
                          services:
                            description: The services that may be called. They must be in the grant's own namespace.
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          upgrades:
                            description: The allowed protocol upgrades. Only "websocket" is supported. A grant that sets this field allows only upgrade requests. The destination port must also list the protocol in its own `upgrades` field, unless the destination is an external service.
                            items:
                              type: string
                            maxItems: 1
                            nullable: true
                            type: array
                          userPaths:
                            description: Additional allowed paths that depend on the end user's JWT. Each "{name}" segment in a path must equal the value of the JWT claim with that name. The claim must be either `sub` or a string claim that the provider declares. Requires `from.users`.
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    required:
                      - from
                      - to
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                never:
                  description: Requests that must always be denied. The Assertion fails if an enforced grant could allow such a request at any time, for any user or under any condition. Only grants are considered, so a Block that denies the request does not prevent the failure.
                  items:
                    properties:
                      from:
                        description: The callers, written like a grant's `from`, but without `users`.
                        nullable: true
                        properties:
                          anonymous:
                            description: If true, the requests through the gateways need no user. In a `never` statement, the field selects only the requests without a user, and `gateways` defaults to every gateway.
                            nullable: true
                            type: boolean
                          anyWorkload:
                            description: If true, selects every workload in the mesh's trust domain.
                            nullable: true
                            type: boolean
                          gateways:
                            description: Selects the requests that arrive through the listed EdgeGateways, each written as name or namespace/name. No other field selects a gateway. A grant must also set either `users` or `anonymous`. In a `never` statement, "*" selects every gateway. In a grant, namespace/* selects all current and future gateways of that namespace.
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                          namespaces:
                            description: Selects every workload in the listed namespaces.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          segments:
                            description: Selects every workload in the listed segments.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          spiffeIDs:
                            description: Selects callers by their exact SPIFFE IDs. This is the only way to select identities from federated trust domains.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          users:
                            description: Requires the request to carry the JWT of a matching end user, on whose behalf the caller acts. The end user can be a machine outside the mesh, or a person.
                            nullable: true
                            properties:
                              acr:
                                description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              amr:
                                description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  maxItems: 1024
                                  minItems: 1
                                  nullable: true
                                  type: array
                                description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                                maxProperties: 16
                                nullable: true
                                type: object
                              maxAge:
                                description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                                maxLength: 32
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                  - message: must be from 1s to 8760h
                                    rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                              provider:
                                description: The name of the IdentityProvider that issues the JWT.
                                maxLength: 63
                                minLength: 1
                                nullable: true
                                type: string
                              subjects:
                                description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                                items:
                                  type: string
                                maxItems: 1024
                                nullable: true
                                type: array
                            required:
                              - provider
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          workloads:
                            description: Selects the listed workloads, each written as name or namespace/name.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      to:
                        description: The services and requests that the statement covers, in the same syntax as a grant's `to` field. The services can be in any namespace. If `ports` is omitted, the statement covers every port.
                        nullable: true
                        properties:
                          allServices:
                            description: If true, selects every service in the mesh. Only grants in namespace "mesh" can set this field.
                            nullable: true
                            type: boolean
                          except:
                            description: Requests to exclude from this grant, even if they match its other fields. Other grants may still allow these requests. Not supported on TCP ports.
                            items:
                              properties:
                                methods:
                                  description: 'The HTTP methods or gRPC methods (`pkg.Service/Method` or `pkg.Service/*`) to exclude. Default: all methods.'
                                  items:
                                    type: string
                                  maxItems: 64
                                  nullable: true
                                  type: array
                                paths:
                                  description: 'The paths to exclude. Each entry also covers the same path with a trailing slash, and all of its subpaths. If this field is set, the grant also excludes every canonical path that contains "%", ";" or "//", because an application could treat such a path as another spelling of an excluded path. Default: the listed methods are excluded on all paths.'
                                  items:
                                    type: string
                                  maxItems: 64
                                  nullable: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 64
                            nullable: true
                            type: array
                          methods:
                            description: 'The allowed HTTP methods or gRPC methods (`pkg.Service/Method` or `pkg.Service/*`). Allowing GET does not allow HEAD or OPTIONS. CONNECT and TRACE are always denied. Default: every method except CONNECT and TRACE.'
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          namespaces:
                            description: Selects every service in the listed namespaces. Only grants in namespace "mesh" can set this field.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          paths:
                            description: 'The allowed paths. Each must be absolute and canonical, with at most 16 segments. "*" or "{name}" matches one non-empty segment, and a final "**" matches the rest of the path. For example, "/a/**" matches /a, /a/ and /a/b/c. Matching is case-sensitive and ignores the query string. Not supported on TCP or gRPC ports. Default: all paths, unless `userPaths` is set.'
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          ports:
                            description: The names of the ports that may be called. Required if a service has several ports, or if `namespaces` or `allServices` is set.
                            items:
                              type: string
                            maxItems: 32
                            nullable: true
                            type: array
                          services:
                            description: The services that may be called. They must be in the grant's own namespace.
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          upgrades:
                            description: The allowed protocol upgrades. Only "websocket" is supported. A grant that sets this field allows only upgrade requests. The destination port must also list the protocol in its own `upgrades` field, unless the destination is an external service.
                            items:
                              type: string
                            maxItems: 1
                            nullable: true
                            type: array
                          userPaths:
                            description: Additional allowed paths that depend on the end user's JWT. Each "{name}" segment in a path must equal the value of the JWT claim with that name. The claim must be either `sub` or a string claim that the provider declares. Requires `from.users`.
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    required:
                      - from
                      - to
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                tests:
                  description: Individual requests and their expected verdicts.
                  items:
                    properties:
                      as:
                        description: The caller that sends the request.
                        nullable: true
                        properties:
                          gateway:
                            description: The EdgeGateway through which the request arrives, as name or namespace/name.
                            maxLength: 127
                            nullable: true
                            type: string
                          spiffeID:
                            description: The caller's SPIFFE ID, such as an identity from a federated trust domain.
                            maxLength: 2048
                            nullable: true
                            type: string
                          user:
                            description: The user on whose behalf the request is made, as if the request carried a verified JWT.
                            nullable: true
                            properties:
                              acr:
                                description: The JWT's `acr` claim.
                                maxLength: 256
                                nullable: true
                                type: string
                              amr:
                                description: The JWT's `amr` claim.
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              authTime:
                                description: The time at which the user authenticated (the `auth_time` claim).
                                format: date-time
                                nullable: true
                                type: string
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  maxItems: 1024
                                  minItems: 1
                                  nullable: true
                                  type: array
                                description: The JWT's other claims, keyed by the names that the provider declares.
                                maxProperties: 64
                                nullable: true
                                type: object
                              provider:
                                description: The name of the IdentityProvider that issues the JWT.
                                maxLength: 63
                                minLength: 1
                                nullable: true
                                type: string
                              subject:
                                description: The JWT's `sub` claim, or the value of the provider's `subjectClaim`.
                                maxLength: 1024
                                nullable: true
                                type: string
                            required:
                              - provider
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          workload:
                            description: The calling workload, as name or namespace/name.
                            maxLength: 127
                            nullable: true
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      at:
                        description: 'The time at which the request starts. Default: the time at which the spec is applied.'
                        format: date-time
                        nullable: true
                        type: string
                      by:
                        description: 'The grant that is expected to allow the request, as name or namespace/name. Other grants may also allow the request. Valid only with `want: allow`.'
                        maxLength: 127
                        nullable: true
                        type: string
                      headers:
                        additionalProperties:
                          nullable: true
                          type: string
                        description: The request headers, keyed by lowercase name. For a URL, they are the headers that the client sends.
                        maxProperties: 64
                        nullable: true
                        type: object
                      request:
                        description: 'The request, in one of these forms: "METHOD service[:port] /path", "WS service[:port] /path", "GRPC service[:port] pkg.Service/Method" or "TCP service[:port]". Write the service as name or namespace/name. With `as.gateway`, the request can also be a public URL: "METHOD https://host/path", "wss://host/path" or "GRPC https://host/pkg.Service/Method". Such a test follows the gateway''s route, and every backend of the matching rule must give the expected verdict. A redirect or a missing route counts as `deny`.'
                        maxLength: 8192
                        minLength: 1
                        nullable: true
                        type: string
                      source:
                        description: 'The request''s source IP address: the TCP peer, or the client of a gateway. Default: 127.0.0.1.'
                        maxLength: 45
                        nullable: true
                        type: string
                      want:
                        description: The expected verdict.
                        enum:
                          - allow
                          - deny
                        nullable: true
                        type: string
                    required:
                      - as
                      - request
                      - want
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 4096
                  nullable: true
                  type: array
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: blocks.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Block
    plural: blocks
    shortNames:
      - ztblocks
    singular: block
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Block denies matching calls immediately, overriding all grants. To select callers, set at most one of `workloads`, `namespaces`, `trustDomains`, `spiffeIDs` and `users`. A Block in namespace "mesh" can deny any call. A Block in any other namespace can deny only calls from or to that namespace.
          properties:
            spec:
              properties:
                instances:
                  description: Blocks single instances, which can then neither call nor be called. The field cannot be combined with `services`.
                  items:
                    properties:
                      id:
                        description: The instance's ID, as `ztctl status` shows it.
                        nullable: true
                        pattern: ^[0-9a-f]{32}$
                        type: string
                      machine:
                        description: A hash of the identity that the instance's machine or pod has attested. `ztctl block` sets it. Without it, the machine can enroll again under a new ID after the instance has been deregistered.
                        nullable: true
                        pattern: ^([0-9a-f]{64})?$
                        type: string
                      workload:
                        description: The instance's workload or gateway, as name or namespace/name.
                        minLength: 1
                        nullable: true
                        type: string
                    required:
                      - workload
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                namespaces:
                  description: Blocks calls from every workload in the listed namespaces.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
                reason:
                  description: The reason for the Block. It is shown wherever the Block denies a call.
                  maxLength: 1024
                  minLength: 1
                  nullable: true
                  type: string
                services:
                  description: The services to which calls are blocked. Each entry names a Service, or a Workload that serves ports, as name or namespace/name. If the Block also selects callers, such as with `workloads`, only those callers are blocked. Otherwise, all callers are blocked.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
                spiffeIDs:
                  description: Blocks callers by their exact SPIFFE IDs.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
                trustDomains:
                  description: Blocks every caller in the listed trust domains. Each can be the mesh's own trust domain, an alias or a federated trust domain.
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
                until:
                  description: The time at which the Block expires. The control plane lifts the Block within seconds after this time.
                  format: date-time
                  nullable: true
                  type: string
                users:
                  description: Blocks requests that carry the JWT of one of the listed end users. All other requests pass unchanged.
                  nullable: true
                  properties:
                    provider:
                      description: The name of the IdentityProvider that issues the JWT.
                      maxLength: 63
                      minLength: 1
                      nullable: true
                      type: string
                    subjects:
                      description: The users to block, identified by the `sub` claim of their JWTs or by the provider's `subjectClaim`.
                      items:
                        type: string
                      maxItems: 1024
                      minItems: 1
                      nullable: true
                      type: array
                  required:
                    - provider
                    - subjects
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                workloads:
                  description: Blocks calls from the listed workloads, each written as name or namespace/name.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
              required:
                - reason
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: credentials.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Credential
    plural: credentials
    shortNames:
      - ztcredentials
    singular: credential
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Credential describes a secret that the mesh uses, so that applications never hold it. The document does not contain the value. Proxies add a `header`, `oauth` or `aws` credential to the requests for an external service, and present a `clientCertificate`. An EdgeGateway uses a `certificate` or a `loginClient`. Set exactly one of these fields.
          properties:
            spec:
              properties:
                aws:
                  description: Signs each request with AWS Signature Version 4.
                  nullable: true
                  properties:
                    region:
                      description: The AWS region, such as "eu-central-1".
                      maxLength: 64
                      minLength: 1
                      nullable: true
                      pattern: ^[a-z0-9][-a-z0-9]*$
                      type: string
                    service:
                      description: The signing name of the AWS service, such as "s3" or "sqs".
                      maxLength: 64
                      minLength: 1
                      nullable: true
                      pattern: ^[a-z0-9][-a-z0-9]*$
                      type: string
                  required:
                    - service
                    - region
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                certificate:
                  description: Uses the value as the certificate chain and private key of a gateway's listeners.
                  nullable: true
                  properties: {}
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                clientCertificate:
                  description: Uses the value as the certificate chain and private key with which proxies authenticate to an external service.
                  nullable: true
                  properties: {}
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                header:
                  description: Sends the value in a request header.
                  nullable: true
                  properties:
                    name:
                      description: The header's name, such as "authorization" or "x-api-key".
                      maxLength: 128
                      minLength: 1
                      nullable: true
                      type: string
                    prefix:
                      description: The text that precedes the value, such as "Bearer ".
                      maxLength: 128
                      nullable: true
                      type: string
                  required:
                    - name
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                hosts:
                  description: The only hosts to which the credential is sent, or the hosts for which a certificate is presented. Only an `aws`, `certificate` or `clientCertificate` credential can list wildcards.
                  items:
                    type: string
                  maxItems: 64
                  minItems: 1
                  nullable: true
                  type: array
                loginClient:
                  description: Uses the value as the secret of a gateway's OpenID Connect client. Only the servers receive the value, and `hosts` must list the host of the provider's token endpoint.
                  nullable: true
                  properties: {}
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                oauth:
                  description: Uses the value as the secret of an OAuth 2.0 client, and sends the client's access token.
                  nullable: true
                  properties:
                    ca:
                      description: 'The PEM-encoded CA certificates that verify the token endpoint. Default: the public roots.'
                      maxLength: 65536
                      nullable: true
                      type: string
                    clientID:
                      description: The client's ID.
                      maxLength: 512
                      minLength: 1
                      nullable: true
                      type: string
                    parameters:
                      additionalProperties:
                        nullable: true
                        type: string
                      description: Additional parameters of the token request, such as `audience` or `resource`.
                      maxProperties: 16
                      nullable: true
                      type: object
                    scopes:
                      description: The scopes to request.
                      items:
                        type: string
                      maxItems: 64
                      nullable: true
                      type: array
                    tokenURL:
                      description: The URL of the token endpoint. It must use https.
                      maxLength: 2048
                      minLength: 1
                      nullable: true
                      type: string
                  required:
                    - tokenURL
                    - clientID
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                rotateAfter:
                  description: 'The age at which `ztctl audit` reports that the value should be rotated. Default: 2160h, which is 90 days.'
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1s to 87600h
                      rule: duration(self) >= duration('1s') && duration(self) <= duration('87600h')
                source:
                  description: Where the servers read the value. By default, you provide the value with `ztctl credential set`.
                  nullable: true
                  properties:
                    kubernetes:
                      description: A Kubernetes Secret in the Credential's namespace. The Secret must list the Credential's hosts in its annotation ztmesh.dev/hosts.
                      nullable: true
                      properties:
                        cluster:
                          description: The name of the Kubernetes cluster, as passed to `ztd run --kubernetes`.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        key:
                          description: The key that holds the value. It is optional if the Secret has only one key, or has the keys of an AWS access key.
                          maxLength: 253
                          nullable: true
                          type: string
                        namespace:
                          description: The namespace of the Secret. Only a Credential that is derived from a Gateway can have this field.
                          maxLength: 63
                          nullable: true
                          type: string
                        secret:
                          description: The name of the Secret.
                          maxLength: 253
                          minLength: 1
                          nullable: true
                          type: string
                      required:
                        - cluster
                        - secret
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    vault:
                      description: A secret in Vault's KV engine. The Mesh must list the secret in `vaultPaths`.
                      nullable: true
                      properties:
                        key:
                          description: The key that holds the value. It is optional if the secret has only one key, or has the keys of an AWS access key.
                          maxLength: 253
                          nullable: true
                          type: string
                        path:
                          description: The path of the secret as `vault kv get` accepts it, such as "secret/shop/pay".
                          maxLength: 512
                          minLength: 1
                          nullable: true
                          type: string
                      required:
                        - path
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              required:
                - hosts
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: edgegateways.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: EdgeGateway
    plural: edgegateways
    shortNames:
      - ztedgegateways
    singular: edgegateway
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: EdgeGateway defines a group of proxies at the boundary of the mesh. A gateway has an identity like a workload, and its instances enroll in the same way, so it cannot share its name with a Workload or a Service. Set `listeners`, `egress` or both.
          properties:
            spec:
              properties:
                acme:
                  description: The certificate authority for the listeners that set `acme`.
                  nullable: true
                  properties:
                    ca:
                      description: 'The PEM-encoded CA certificates that verify the server at `directory`. Default: the public roots.'
                      maxLength: 65536
                      nullable: true
                      type: string
                    directory:
                      description: The URL of the authority's directory. It must use https.
                      maxLength: 2048
                      minLength: 1
                      nullable: true
                      type: string
                    email:
                      description: The email address of the account.
                      maxLength: 254
                      nullable: true
                      type: string
                  required:
                    - directory
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                addressCIDRs:
                  description: The CIDR ranges from which an instance may choose the address that its callers dial. See the Workload's `addressCIDRs` field.
                  items:
                    type: string
                  maxItems: 32
                  nullable: true
                  type: array
                allAddresses:
                  description: If true, the listeners accept connections on all IPv4 and IPv6 addresses of the gateway's hosts. By default, they accept connections only on the address of each instance.
                  nullable: true
                  type: boolean
                attest:
                  description: The attestation methods that the gateway's instances can use to enroll. Join tokens can still be used as well.
                  nullable: true
                  properties:
                    aws:
                      description: Accepts Amazon EC2 instances.
                      items:
                        properties:
                          accounts:
                            description: The AWS account IDs to accept.
                            items:
                              pattern: ^[0-9]{12}$
                              type: string
                            maxItems: 256
                            minItems: 1
                            nullable: true
                            type: array
                          certificates:
                            description: The PEM-encoded AWS certificates that verify instance identity documents. They are needed only for regions whose certificates are not built into this version of ztmesh.
                            maxLength: 65536
                            nullable: true
                            type: string
                          regions:
                            description: 'The AWS regions to accept, such as eu-central-1. Default: all regions.'
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                        required:
                          - accounts
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                    kubernetes:
                      description: Accepts Kubernetes pods. The `user` field does not apply to pods.
                      nullable: true
                      properties:
                        cluster:
                          description: The name of the Kubernetes cluster, as passed to `ztd run --kubernetes`.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        namespace:
                          description: 'The Kubernetes namespace of the pods. Default: the workload''s namespace. To use another Kubernetes namespace, map it to the workload''s namespace in the Mesh''s `podsBelongTo` field.'
                          maxLength: 63
                          nullable: true
                          type: string
                        serviceAccount:
                          description: 'The service account of the pods. Default: the workload''s name.'
                          maxLength: 253
                          nullable: true
                          type: string
                      required:
                        - cluster
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    noJoinTokens:
                      description: If true, instances cannot enroll with a join token.
                      nullable: true
                      type: boolean
                    spire:
                      description: The SPIRE registration entry that identifies the workload.
                      nullable: true
                      properties:
                        parent:
                          description: The entry's parent, which is the SPIFFE ID of a SPIRE agent or a node alias.
                          maxLength: 2048
                          minLength: 1
                          nullable: true
                          type: string
                        selectors:
                          description: SPIRE selectors, such as "unix:user:orders". All selectors must match.
                          items:
                            type: string
                          maxItems: 32
                          minItems: 1
                          nullable: true
                          type: array
                      required:
                        - parent
                        - selectors
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    tokens:
                      description: Accepts machines and jobs that have a JWT from an IdentityProvider. Typical providers are Google Cloud, Azure and CI systems.
                      items:
                        properties:
                          instanceClaim:
                            description: The JWT claim that identifies the machine. If this field is not set, each JWT counts as a separate machine and enrolls one instance.
                            maxLength: 64
                            nullable: true
                            type: string
                          users:
                            description: The JWTs to accept. At least one subject or claim is required. A provider alone is not enough, because providers such as accounts.google.com issue JWTs to anyone, so anyone could enroll.
                            nullable: true
                            properties:
                              acr:
                                description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              amr:
                                description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  maxItems: 1024
                                  minItems: 1
                                  nullable: true
                                  type: array
                                description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                                maxProperties: 16
                                nullable: true
                                type: object
                              maxAge:
                                description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                                maxLength: 32
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                  - message: must be from 1s to 8760h
                                    rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                              provider:
                                description: The name of the IdentityProvider that issues the JWT.
                                maxLength: 63
                                minLength: 1
                                nullable: true
                                type: string
                              subjects:
                                description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                                items:
                                  type: string
                                maxItems: 1024
                                nullable: true
                                type: array
                            required:
                              - provider
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        required:
                          - users
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                    user:
                      description: 'The Unix user that runs the application. If several workloads can run on the same machine, they must have different Unix users, so that attestation can tell them apart. Default: any user.'
                      maxLength: 32
                      nullable: true
                      pattern: ^([a-z_][-a-z0-9_]*)?$
                      type: string
                    x509:
                      description: Accepts machines that already have an X.509 certificate.
                      items:
                        properties:
                          ca:
                            description: The PEM-encoded CA certificates that verify the machines' certificates.
                            maxLength: 65536
                            minLength: 1
                            nullable: true
                            type: string
                          names:
                            description: Patterns for the names that a machine's certificate must contain. At least one pattern must match a DNS name or URI in the certificate. In a pattern, "*" matches any sequence of characters other than "." and "/".
                            items:
                              type: string
                            maxItems: 256
                            minItems: 1
                            nullable: true
                            type: array
                        required:
                          - ca
                          - names
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                destinations:
                  description: The servers outside the mesh to which the gateway may connect for its clients. A Grant can admit people to an external service only if these entries cover it. By default, people reach no external service. To restrict the calls of workloads, set `egress.destinations`.
                  items:
                    properties:
                      addresses:
                        description: IP addresses and CIDR ranges. The entries cover the `addresses` of external services.
                        items:
                          type: string
                        maxItems: 256
                        nullable: true
                        type: array
                      hosts:
                        description: DNS names. An entry that starts with "*." matches all subdomains. The entries cover the `hosts` of external services, whatever addresses those hosts resolve to.
                        items:
                          type: string
                        maxItems: 256
                        nullable: true
                        type: array
                      namespaces:
                        description: The namespaces whose external services may use the entry, or "*" for all namespaces. The gateway's own namespace may always use it.
                        items:
                          type: string
                        maxItems: 1024
                        nullable: true
                        type: array
                      ports:
                        description: The ports to which the gateway may connect.
                        items:
                          maximum: 65535
                          minimum: 1
                          type: integer
                        maxItems: 64
                        minItems: 1
                        nullable: true
                        type: array
                    required:
                      - ports
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                egress:
                  description: Forwards calls from the mesh to the external services that name this gateway in `via`.
                  nullable: true
                  properties:
                    destinations:
                      description: The servers to which the gateway may forward calls. An external service can name the gateway in `via` only if these entries cover all of its servers and ports. By default, or if the list is empty, the gateway forwards to any server.
                      items:
                        properties:
                          addresses:
                            description: IP addresses and CIDR ranges. The entries cover the `addresses` of external services.
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          hosts:
                            description: DNS names. An entry that starts with "*." matches all subdomains. The entries cover the `hosts` of external services, whatever addresses those hosts resolve to.
                            items:
                              type: string
                            maxItems: 256
                            nullable: true
                            type: array
                          namespaces:
                            description: The namespaces whose external services may use the entry, or "*" for all namespaces. The gateway's own namespace may always use it.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                          ports:
                            description: The ports to which the gateway may connect.
                            items:
                              maximum: 65535
                              minimum: 1
                              type: integer
                            maxItems: 64
                            minItems: 1
                            nullable: true
                            type: array
                        required:
                          - ports
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 256
                      nullable: true
                      type: array
                    namespaces:
                      description: The namespaces whose external services may use the gateway, or "*" for all namespaces. The gateway's own namespace may always use it.
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    port:
                      description: 'The port on which the gateway accepts calls from the mesh. Default: 15443.'
                      maximum: 65535
                      nullable: true
                      type: integer
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                httpPort:
                  description: 'The port on which the gateway redirects plain HTTP requests to HTTPS and answers ACME challenges. The value 0 disables the port. Default: 80.'
                  maximum: 65535
                  nullable: true
                  type: integer
                listeners:
                  description: The hosts for which the gateway accepts requests from outside the mesh. EdgeRoutes send the requests to services, and Grants decide which requests are allowed.
                  items:
                    properties:
                      acme:
                        description: If true, the servers obtain and renew certificates from the gateway's ACME server. For a wildcard, each host that has a route gets its own certificate.
                        nullable: true
                        type: boolean
                      certificate:
                        description: The name of a certificate Credential in the gateway's namespace.
                        maxLength: 63
                        nullable: true
                        type: string
                      host:
                        description: A DNS name or a wildcard. "*.corp.example" matches one more label, "**.corp.example" matches one or more, and "*" matches every host. The most specific listener serves a host.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      loadBalancerCIDRs:
                        description: The CIDR ranges of the load balancers that `proxyProtocol` or `trustedHops` trusts. The gateway closes new connections from any other address. Listeners that share a port must have the same ranges. By default, anyone who can connect to the port can state a client's address.
                        items:
                          type: string
                        maxItems: 256
                        nullable: true
                        type: array
                      namespaces:
                        description: The namespaces whose EdgeRoutes may use the host, or "*" for all namespaces. The gateway's own namespace may always use it.
                        items:
                          type: string
                        maxItems: 1024
                        nullable: true
                        type: array
                      port:
                        description: 'The port on which the gateway listens. Default: 443, or 80 if `scheme` is "http".'
                        maximum: 65535
                        nullable: true
                        type: integer
                      proxyProtocol:
                        description: If true, every connection must start with a PROXY protocol header, in which a load balancer states the client's address. Listeners that share a port must have the same value.
                        nullable: true
                        type: boolean
                      publicPort:
                        description: 'The port that clients dial, if a load balancer maps it to `port`. The gateway uses it in redirects. Default: the value of `port`.'
                        maximum: 65535
                        nullable: true
                        type: integer
                      scheme:
                        description: 'Either "https", or "http" for requests without TLS. Such requests never have a user, so only anonymous Grants can allow them. They reach only the routes that list "http" in `schemes`. Default: https.'
                        enum:
                          - ""
                          - http
                          - https
                        nullable: true
                        type: string
                      trustedHops:
                        description: The number of HTTP load balancers in front of the gateway that append to X-Forwarded-For. Listeners that share a port must have the same value. By default, the gateway ignores that header.
                        maximum: 8
                        nullable: true
                        type: integer
                    required:
                      - host
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 1024
                  nullable: true
                  type: array
                login:
                  description: Lets people log in with OpenID Connect. By default, users can identify themselves only with bearer tokens.
                  nullable: true
                  properties:
                    allowUnchecked:
                      description: Accepts logins without a refresh token, which the servers cannot recheck. By default, such a login is repeated once with `prompt=consent`, and is then refused if the client has ever received a refresh token.
                      nullable: true
                      type: boolean
                    client:
                      description: The ID of the gateway's OAuth client at the provider.
                      maxLength: 256
                      minLength: 1
                      nullable: true
                      type: string
                    credential:
                      description: The name of the loginClient Credential in the gateway's namespace that holds the client's secret. By default, the client is public.
                      maxLength: 63
                      nullable: true
                      type: string
                    host:
                      description: The host to which the provider sends the browser after a login. A listener must match it. Register https://HOST/.ztmesh/callback as the client's only redirect address.
                      maxLength: 253
                      minLength: 1
                      nullable: true
                      type: string
                    lifetime:
                      description: 'How long a login lasts. Default: 8h.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 5s to 168h
                          rule: duration(self) >= duration('5s') && duration(self) <= duration('168h')
                    maxUnchecked:
                      description: How long a login may go without a successful recheck before it ends, for example because it has no refresh token or because the provider is down. It must be at least twice `recheck`. By default, such a login keeps its `lifetime`.
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 5s to 168h
                          rule: duration(self) >= duration('5s') && duration(self) <= duration('168h')
                    provider:
                      description: The name of the IdentityProvider. Its issuer must publish an OpenID Connect discovery document.
                      maxLength: 63
                      minLength: 1
                      nullable: true
                      type: string
                    recheck:
                      description: 'How often the servers ask the provider whether a user is still enabled and has the same claims. Default: 4m.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 1s to 24h
                          rule: duration(self) >= duration('1s') && duration(self) <= duration('24h')
                    revealPortNames:
                      description: Lets a `ztctl` of release 624cc9fd select a port by name. That release looks up the name without its login, so anyone who can reach the gateway can then test whether it has a tunnel to a service, and list the names and numbers of that service's ports. By default, only the gateway's users can do so.
                      nullable: true
                      type: boolean
                    scopes:
                      description: 'The scopes to request in addition to "openid". Default: profile and email.'
                      items:
                        type: string
                      maxItems: 32
                      nullable: true
                      type: array
                  required:
                    - provider
                    - host
                    - client
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: edgeroutes.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: EdgeRoute
    plural: edgeroutes
    shortNames:
      - ztedgeroutes
    singular: edgeroute
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: EdgeRoute sends the requests that gateways receive for some hosts to services in the route's namespace. A route never allows a request. The service also needs a Grant that lists the gateway in `from.gateways`.
          properties:
            spec:
              properties:
                apiHosts:
                  description: The hosts of other namespaces that this route's pages call with the user's login. A login on the page then also covers such a host, if the host's route lists the page's origin in `cors.origins` and sets `cors.credentials`. The hosts of the route's own namespace need no entry, unless a wildcard serves them.
                  items:
                    type: string
                  maxItems: 16
                  nullable: true
                  type: array
                cors:
                  description: Lets the pages of other origins call the route's hosts. By default, the gateway denies a WebSocket or a state-changing request that comes from another origin and carries a login.
                  nullable: true
                  properties:
                    credentials:
                      description: If true, scripts of the listed origins may send cookies, including the login, and read the responses. It cannot be combined with the origin "*".
                      nullable: true
                      type: boolean
                    exposeHeaders:
                      description: The response headers that scripts may read.
                      items:
                        type: string
                      maxItems: 64
                      nullable: true
                      type: array
                    headers:
                      description: 'The allowed request headers. Default: authorization and content-type.'
                      items:
                        type: string
                      maxItems: 64
                      nullable: true
                      type: array
                    maxAge:
                      description: 'How long browsers may cache the response to a preflight request. Default: 10m.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 1s to 24h
                          rule: duration(self) >= duration('1s') && duration(self) <= duration('24h')
                    methods:
                      description: 'The allowed methods. Default: GET, HEAD, POST, PUT, PATCH and DELETE.'
                      items:
                        type: string
                      maxItems: 16
                      nullable: true
                      type: array
                    origins:
                      description: The allowed origins, such as "https://app.corp.example", or "*" for all origins.
                      items:
                        type: string
                      maxItems: 256
                      minItems: 1
                      nullable: true
                      type: array
                  required:
                    - origins
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                gateways:
                  description: The EdgeGateways that serve the route, each written as name or namespace/name.
                  items:
                    type: string
                  maxItems: 16
                  minItems: 1
                  nullable: true
                  type: array
                hosts:
                  description: The DNS names and wildcards that the route serves, in the syntax of a listener's `host`. On each gateway, a host belongs to one namespace, and a listener that admits that namespace must match the host.
                  items:
                    type: string
                  maxItems: 256
                  minItems: 1
                  nullable: true
                  type: array
                maxBodyBytes:
                  description: 'The maximum size of a request body, in bytes. Larger requests get status 413. Default: no limit.'
                  nullable: true
                  type: integer
                requestsPerMinute:
                  description: 'The number of requests that each user may send to each gateway instance per minute. Requests without a user are counted per client address. Further requests get status 429. Default: no limit.'
                  maximum: 100000000
                  nullable: true
                  type: integer
                rules:
                  description: The first rule that matches a request handles it. A request that matches no rule gets status 404.
                  items:
                    properties:
                      acmeThumbprint:
                        description: Answers the ACME challenge in `paths` for the account with this key thumbprint, in place of `to`. Only the servers set it, in the routes that they derive for cert-manager.
                        maxLength: 43
                        nullable: true
                        type: string
                      headers:
                        additionalProperties:
                          items:
                            type: string
                          maxItems: 1024
                          minItems: 1
                          nullable: true
                          type: array
                        description: The request headers to match, keyed by lowercase name. Each header must equal one of the values listed for it. If a request repeats a custom header, one matching line is enough.
                        maxProperties: 16
                        nullable: true
                        type: object
                      maxBodyBytes:
                        description: A size limit for this rule that replaces the route's `maxBodyBytes`.
                        nullable: true
                        type: integer
                      methods:
                        description: 'The HTTP methods to match. Default: all methods.'
                        items:
                          type: string
                        maxItems: 16
                        nullable: true
                        type: array
                      name:
                        description: A description of the rule, which does not affect requests.
                        maxLength: 320
                        nullable: true
                        type: string
                      paths:
                        description: 'The paths to match, in the syntax of a grant''s `paths`. A gRPC method has the path /pkg.Service/Method. Default: all paths.'
                        items:
                          type: string
                        maxItems: 64
                        nullable: true
                        type: array
                      query:
                        additionalProperties:
                          items:
                            type: string
                          maxItems: 1024
                          minItems: 1
                          nullable: true
                          type: array
                        description: The query parameters to match, keyed by name. The first occurrence of each parameter must equal one of the values listed for it.
                        maxProperties: 16
                        nullable: true
                        type: object
                      redirect:
                        description: Responds with a redirect.
                        nullable: true
                        properties:
                          host:
                            description: 'The new host, optionally with a port. Default: the request''s host.'
                            maxLength: 259
                            nullable: true
                            type: string
                          path:
                            description: 'The new path. Default: the request''s path.'
                            maxLength: 2048
                            nullable: true
                            type: string
                          port:
                            description: The port of the new URL. It cannot be combined with a port in `host`.
                            maximum: 65535
                            nullable: true
                            type: integer
                          prefix:
                            description: Replaces the part of the path that comes before "/**" in the rule's `paths`. It cannot be combined with `path`.
                            maxLength: 2048
                            nullable: true
                            type: string
                          scheme:
                            description: 'The scheme of the new URL: "https" or "http". Default: https.'
                            enum:
                              - ""
                              - http
                              - https
                            nullable: true
                            type: string
                          status:
                            description: 'The status code: 301, 302, 303, 307 or 308. Default: 302.'
                            nullable: true
                            type: integer
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      requestHeaders:
                        description: The changes to a request before the gateway forwards it.
                        nullable: true
                        properties:
                          add:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to add. Existing headers of the same name are kept.
                            maxProperties: 32
                            nullable: true
                            type: object
                          remove:
                            description: The headers to remove.
                            items:
                              type: string
                            maxItems: 32
                            nullable: true
                            type: array
                          set:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to set. They replace existing headers of the same name.
                            maxProperties: 32
                            nullable: true
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      requestsPerMinute:
                        description: A rate limit for this rule that replaces the route's `requestsPerMinute`.
                        maximum: 100000000
                        nullable: true
                        type: integer
                      responseHeaders:
                        description: The changes to a response.
                        nullable: true
                        properties:
                          add:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to add. Existing headers of the same name are kept.
                            maxProperties: 32
                            nullable: true
                            type: object
                          remove:
                            description: The headers to remove.
                            items:
                              type: string
                            maxItems: 32
                            nullable: true
                            type: array
                          set:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to set. They replace existing headers of the same name.
                            maxProperties: 32
                            nullable: true
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      retry:
                        description: Retries failed requests. By default, a request is retried once, and only after a connection failure.
                        nullable: true
                        properties:
                          attemptTimeout:
                            description: 'How long each attempt may wait for the start of its response. Default: no limit.'
                            maxLength: 32
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                              - message: must be from 1ms to 168h
                                rule: duration(self) >= duration('1ms') && duration(self) <= duration('168h')
                          attempts:
                            description: 'The maximum number of retries after the first attempt. The value 0 disables all retries. Default: 2.'
                            maximum: 10
                            nullable: true
                            type: integer
                          backoff:
                            description: 'The longest pause before the first retry. Each pause is random, and its limit grows with each retry. Default: 25ms.'
                            maxLength: 32
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                              - message: must be from 1ms to 1m
                                rule: duration(self) >= duration('1ms') && duration(self) <= duration('1m')
                          budgetPercent:
                            description: 'Limits the concurrent retries of each proxy to this percentage of its open repeatable requests to a backend, but always allows 3. Default: 20.'
                            maximum: 100
                            nullable: true
                            type: integer
                          grpcStatuses:
                            description: 'The gRPC statuses that cause a retry, such as "unavailable" or "resource-exhausted". Default: unavailable.'
                            items:
                              type: string
                            maxItems: 8
                            nullable: true
                            type: array
                          nonIdempotent:
                            description: If true, requests that are not idempotent, such as POST requests and gRPC calls, are retried even if the application may have received them. By default, they are retried only if they were never sent.
                            nullable: true
                            type: boolean
                          statuses:
                            description: 'The HTTP statuses that cause a retry, in addition to connection failures. Default: 502, 503 and 504.'
                            items:
                              type: integer
                            maxItems: 16
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      rewrite:
                        description: Changes the path before the gateway forwards the request. Grants apply to the new path.
                        nullable: true
                        properties:
                          path:
                            description: Replaces the whole path.
                            maxLength: 2048
                            nullable: true
                            type: string
                          prefix:
                            description: Replaces the part of the path that comes before "/**" in the rule's `paths`. The value "/" removes that part.
                            maxLength: 2048
                            nullable: true
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      timeout:
                        description: 'The maximum time from the end of a request to the last byte of its response, including all retries. When it expires, the client receives status 504. The port''s own `timeout` still applies. Default: the port''s `timeout`.'
                        maxLength: 32
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                          - message: must be from 1ms to 168h
                            rule: duration(self) >= duration('1ms') && duration(self) <= duration('168h')
                      to:
                        description: The services that receive the requests. In a ServiceRoute, the default is the route's own service.
                        items:
                          properties:
                            port:
                              description: The name of the port. Required if the service has several ports that are not TCP ports. Not supported in a ServiceRoute, which keeps the port.
                              maxLength: 63
                              nullable: true
                              type: string
                            service:
                              description: The name of a Service or a Workload in the route's namespace. An external service needs exactly one exact host, which the gateway's `destinations` must cover. In a ServiceRoute, it is the route's service or one of its workloads. Required unless `status` is set.
                              maxLength: 127
                              nullable: true
                              type: string
                            status:
                              description: 'Answers the backend''s share of the requests with this status instead of forwarding them: 404, 500 or 503. It cannot be combined with `service`, `port` or `subset`.'
                              nullable: true
                              type: integer
                            subset:
                              description: Selects only the instances that run with `ztagent run --subset` and this name, and the pods that the Kubernetes Service of this name selects. By default, the backend has the service's instances that are in none of the subsets that the route names.
                              maxLength: 63
                              nullable: true
                              type: string
                            weight:
                              description: 'The backend''s share of the requests, relative to the weights of the rule''s other backends. A backend with the weight 0 receives no requests. Default: 1.'
                              maximum: 1000000
                              nullable: true
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 16
                        nullable: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 1024
                  minItems: 1
                  nullable: true
                  type: array
                schemes:
                  description: 'The listeners that serve the route: "https", "http" or both. Default: https.'
                  items:
                    enum:
                      - http
                      - https
                    type: string
                  maxItems: 2
                  nullable: true
                  type: array
              required:
                - gateways
                - hosts
                - rules
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: exceptions.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Exception
    plural: exceptions
    shortNames:
      - ztexceptions
    singular: exception
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Exception temporarily allows one specific configuration that would otherwise be rejected as unsafe.
          properties:
            spec:
              properties:
                finding:
                  description: |-
                    The unsafe configuration to allow:
                    plaintext         A workload's port accepts connections without mTLS.
                    plaintext-egress  An external service is called without TLS.
                    plaintext-jwks    A provider's keys are fetched without TLS.
                    reserved-address  An external service, a provider's key URL or a bundle endpoint uses a loopback, link-local, cloud metadata or control plane address.
                  enum:
                    - plaintext
                    - plaintext-egress
                    - plaintext-jwks
                    - reserved-address
                  nullable: true
                  type: string
                owner:
                  description: The person or team responsible for the Exception.
                  maxLength: 256
                  minLength: 1
                  nullable: true
                  type: string
                peers:
                  description: The CIDR ranges that the Exception is limited to. For the finding "plaintext", they contain the clients that may connect without TLS. For the finding "reserved-address", they contain the reserved destination addresses to accept.
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
                reason:
                  description: The reason why the Exception is needed.
                  maxLength: 1024
                  minLength: 1
                  nullable: true
                  type: string
                subject:
                  description: The resource that the Exception applies to. For "plaintext", write "service:port" for a service in the Exception's namespace. For other findings, write the name of an external service, or that of an IdentityProvider or the Mesh if the Exception is in "mesh". For "reserved-address", you can also name a Credential or an EdgeGateway. Write "namespace/name" to let this namespace's machines connect to the addresses for another namespace's document.
                  maxLength: 255
                  minLength: 1
                  nullable: true
                  type: string
                until:
                  description: The time at which the Exception expires.
                  format: date-time
                  nullable: true
                  type: string
              required:
                - finding
                - subject
                - owner
                - reason
                - until
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: grants.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Grant
    plural: grants
    shortNames:
      - ztgrants
    singular: grant
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Grant allows callers to use a service. A request is allowed if it matches at least one Grant and no Block. To match a grant, a request must match every field that the grant sets. If a field is a list, one matching item is enough.
          properties:
            spec:
              properties:
                approval:
                  description: Identifies a grant that an approval created. Only the servers can set this field.
                  nullable: true
                  properties:
                    approver:
                      description: The provider and subject of the approver, such as "corp/anna".
                      maxLength: 1088
                      nullable: true
                      type: string
                    grant:
                      description: The name of the grant with `onRequest`, in the same namespace.
                      maxLength: 63
                      minLength: 1
                      nullable: true
                      type: string
                    request:
                      description: The ID of the request.
                      maxLength: 63
                      minLength: 1
                      nullable: true
                      type: string
                  required:
                    - grant
                    - request
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                from:
                  description: The callers that the grant applies to.
                  nullable: true
                  properties:
                    anonymous:
                      description: If true, the requests through the gateways need no user. In a `never` statement, the field selects only the requests without a user, and `gateways` defaults to every gateway.
                      nullable: true
                      type: boolean
                    anyWorkload:
                      description: If true, selects every workload in the mesh's trust domain.
                      nullable: true
                      type: boolean
                    gateways:
                      description: Selects the requests that arrive through the listed EdgeGateways, each written as name or namespace/name. No other field selects a gateway. A grant must also set either `users` or `anonymous`. In a `never` statement, "*" selects every gateway. In a grant, namespace/* selects all current and future gateways of that namespace.
                      items:
                        type: string
                      maxItems: 64
                      nullable: true
                      type: array
                    namespaces:
                      description: Selects every workload in the listed namespaces.
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    segments:
                      description: Selects every workload in the listed segments.
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    spiffeIDs:
                      description: Selects callers by their exact SPIFFE IDs. This is the only way to select identities from federated trust domains.
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    users:
                      description: Requires the request to carry the JWT of a matching end user, on whose behalf the caller acts. The end user can be a machine outside the mesh, or a person.
                      nullable: true
                      properties:
                        acr:
                          description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                          items:
                            type: string
                          maxItems: 64
                          nullable: true
                          type: array
                        amr:
                          description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                          items:
                            type: string
                          maxItems: 64
                          nullable: true
                          type: array
                        claims:
                          additionalProperties:
                            items:
                              type: string
                            maxItems: 1024
                            minItems: 1
                            nullable: true
                            type: array
                          description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                          maxProperties: 16
                          nullable: true
                          type: object
                        maxAge:
                          description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                          maxLength: 32
                          nullable: true
                          type: string
                          x-kubernetes-validations:
                            - message: must be from 1s to 8760h
                              rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                        provider:
                          description: The name of the IdentityProvider that issues the JWT.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          type: string
                        subjects:
                          description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                          items:
                            type: string
                          maxItems: 1024
                          nullable: true
                          type: array
                      required:
                        - provider
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    workloads:
                      description: Selects the listed workloads, each written as name or namespace/name.
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                learn:
                  description: Puts the services that the grant targets in learning mode until the grant expires. Their proxies then report every request, which `ztctl suggest` needs. Requires `until`.
                  nullable: true
                  type: boolean
                mode:
                  description: 'Whether the grant is enforced. A grant in "shadow" mode does not allow anything. Instead, proxies report the requests whose verdict it would change. Default: enforce.'
                  enum:
                    - ""
                    - enforce
                    - shadow
                  nullable: true
                  type: string
                onRequest:
                  description: If set, the grant allows nothing until one of its users requests access and another person approves the request. Requires `from.gateways` and `from.users`.
                  nullable: true
                  properties:
                    approvers:
                      description: The users who may approve a request. Nobody can approve their own request.
                      nullable: true
                      properties:
                        acr:
                          description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                          items:
                            type: string
                          maxItems: 64
                          nullable: true
                          type: array
                        amr:
                          description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                          items:
                            type: string
                          maxItems: 64
                          nullable: true
                          type: array
                        claims:
                          additionalProperties:
                            items:
                              type: string
                            maxItems: 1024
                            minItems: 1
                            nullable: true
                            type: array
                          description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                          maxProperties: 16
                          nullable: true
                          type: object
                        maxAge:
                          description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                          maxLength: 32
                          nullable: true
                          type: string
                          x-kubernetes-validations:
                            - message: must be from 1s to 8760h
                              rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                        provider:
                          description: The name of the IdentityProvider that issues the JWT.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          type: string
                        subjects:
                          description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                          items:
                            type: string
                          maxItems: 1024
                          nullable: true
                          type: array
                      required:
                        - provider
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxDuration:
                      description: 'The longest access that a user can request. Default: 1h.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 1s to 720h
                          rule: duration(self) >= duration('1s') && duration(self) <= duration('720h')
                  required:
                    - approvers
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                owner:
                  description: The person or team responsible for the grant, as free text.
                  maxLength: 256
                  nullable: true
                  type: string
                reason:
                  description: The reason for the grant, as free text.
                  maxLength: 1024
                  nullable: true
                  type: string
                to:
                  description: The services and requests that the callers may use.
                  nullable: true
                  properties:
                    allServices:
                      description: If true, selects every service in the mesh. Only grants in namespace "mesh" can set this field.
                      nullable: true
                      type: boolean
                    except:
                      description: Requests to exclude from this grant, even if they match its other fields. Other grants may still allow these requests. Not supported on TCP ports.
                      items:
                        properties:
                          methods:
                            description: 'The HTTP methods or gRPC methods (`pkg.Service/Method` or `pkg.Service/*`) to exclude. Default: all methods.'
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                          paths:
                            description: 'The paths to exclude. Each entry also covers the same path with a trailing slash, and all of its subpaths. If this field is set, the grant also excludes every canonical path that contains "%", ";" or "//", because an application could treat such a path as another spelling of an excluded path. Default: the listed methods are excluded on all paths.'
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                    methods:
                      description: 'The allowed HTTP methods or gRPC methods (`pkg.Service/Method` or `pkg.Service/*`). Allowing GET does not allow HEAD or OPTIONS. CONNECT and TRACE are always denied. Default: every method except CONNECT and TRACE.'
                      items:
                        type: string
                      maxItems: 256
                      nullable: true
                      type: array
                    namespaces:
                      description: Selects every service in the listed namespaces. Only grants in namespace "mesh" can set this field.
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    paths:
                      description: 'The allowed paths. Each must be absolute and canonical, with at most 16 segments. "*" or "{name}" matches one non-empty segment, and a final "**" matches the rest of the path. For example, "/a/**" matches /a, /a/ and /a/b/c. Matching is case-sensitive and ignores the query string. Not supported on TCP or gRPC ports. Default: all paths, unless `userPaths` is set.'
                      items:
                        type: string
                      maxItems: 256
                      nullable: true
                      type: array
                    ports:
                      description: The names of the ports that may be called. Required if a service has several ports, or if `namespaces` or `allServices` is set.
                      items:
                        type: string
                      maxItems: 32
                      nullable: true
                      type: array
                    services:
                      description: The services that may be called. They must be in the grant's own namespace.
                      items:
                        type: string
                      maxItems: 256
                      nullable: true
                      type: array
                    upgrades:
                      description: The allowed protocol upgrades. Only "websocket" is supported. A grant that sets this field allows only upgrade requests. The destination port must also list the protocol in its own `upgrades` field, unless the destination is an external service.
                      items:
                        type: string
                      maxItems: 1
                      nullable: true
                      type: array
                    userPaths:
                      description: Additional allowed paths that depend on the end user's JWT. Each "{name}" segment in a path must equal the value of the JWT claim with that name. The claim must be either `sub` or a string claim that the provider declares. Requires `from.users`.
                      items:
                        type: string
                      maxItems: 64
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                until:
                  description: The time at which the grant expires. Proxies compare it with their own clocks at the start of each request or connection.
                  format: date-time
                  nullable: true
                  type: string
                when:
                  description: Additional conditions that a request must meet.
                  nullable: true
                  properties:
                    cel:
                      description: A Common Expression Language (CEL) expression that must evaluate to true. If evaluation fails, the grant does not match. Not supported on TCP ports. For the available variables and functions, see https://github.com/ztmesh/ztmesh/blob/main/docs/reference/kinds/grant.md.
                      maxLength: 2048
                      nullable: true
                      type: string
                    headers:
                      additionalProperties:
                        items:
                          type: string
                        maxItems: 1024
                        minItems: 1
                        nullable: true
                        type: array
                      description: The required request headers, keyed by lowercase name. Each header must exactly match one of the values listed for it. A repeated header is compared as one comma-separated value. A missing header does not match.
                      maxProperties: 16
                      nullable: true
                      type: object
                    sourceCIDRs:
                      description: The source address must be in one of these CIDR ranges. The source address is the TCP peer of the proxy that authorizes the request, and X-Forwarded-For is ignored. In a grant for gateways, the source address is the client's address, as the gateway determines it.
                      items:
                        type: string
                      maxItems: 256
                      nullable: true
                      type: array
                    windows:
                      description: The request must start within one of these time windows.
                      items:
                        properties:
                          days:
                            description: 'The days on which the time window starts: mon, tue, wed, thu, fri, sat or sun. Default: every day.'
                            items:
                              type: string
                            maxItems: 7
                            nullable: true
                            type: array
                          end:
                            description: The time of day at which the time window ends, as "HH:MM" up to 24:00. The end is exclusive. If it is earlier than `start`, the time window ends on the next day.
                            maxLength: 5
                            minLength: 5
                            nullable: true
                            type: string
                          start:
                            description: The start time, as "HH:MM" from 00:00 to 23:59. The start is inclusive.
                            maxLength: 5
                            minLength: 5
                            nullable: true
                            type: string
                          zone:
                            description: The IANA time zone of the days and times in this time window, such as "Europe/Berlin" or "UTC".
                            maxLength: 64
                            minLength: 1
                            nullable: true
                            type: string
                        required:
                          - zone
                          - start
                          - end
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 16
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              required:
                - from
                - to
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: identityproviders.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: IdentityProvider
    plural: identityproviders
    shortNames:
      - ztidentityproviders
    singular: identityprovider
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: IdentityProvider describes an issuer of JWTs (RFC 7519, OpenID Connect Core). The JWTs identify people, or machines outside the mesh. An IdentityProvider must be in namespace "mesh".
          properties:
            spec:
              properties:
                audienceClaim:
                  description: 'The claim to compare with `audiences`, such as client_id or azp. Set this field if `aud` does not identify the client. Default: aud.'
                  maxLength: 64
                  nullable: true
                  pattern: ^[A-Za-z0-9_.:/-]*$
                  type: string
                audiences:
                  description: The accepted audiences. A JWT's `aud` claim, or the claim that `audienceClaim` names, must contain one of these values.
                  items:
                    type: string
                  maxItems: 64
                  minItems: 1
                  nullable: true
                  type: array
                claims:
                  description: The claims that grants may use, in addition to `sub`, `acr` and `amr`.
                  items:
                    properties:
                      kind:
                        description: 'The claim''s type in the JWT: "string", "list" (a list of strings), "words" (a space-separated string or a list), "boolean" (written as "true" or "false" in grants) or "number" (an integer). If the value in a JWT has a different type than the one declared here, the claim does not match. Default: "words" for claims named `scope` (RFC 8693, section 4.2) or `scp`, and "string" for all other claims.'
                        enum:
                          - ""
                          - string
                          - list
                          - boolean
                          - words
                          - number
                        nullable: true
                        type: string
                      name:
                        description: The name by which grants refer to the claim.
                        maxLength: 64
                        minLength: 1
                        nullable: true
                        pattern: ^[A-Za-z0-9_.:/-]+$
                        type: string
                      path:
                        description: 'The location of the claim in the JWT, as a list of keys with the outermost key first. Default: the top-level claim whose key is the value of the `name` field.'
                        items:
                          type: string
                        maxItems: 8
                        nullable: true
                        type: array
                    required:
                      - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 64
                  nullable: true
                  type: array
                clockSkew:
                  description: 'The tolerated difference between the provider''s clock and the proxy''s clock. Default: 30s.'
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1s to 5m
                      rule: duration(self) >= duration('1s') && duration(self) <= duration('5m')
                forward:
                  description: Controls which parts of a verified JWT the proxy forwards to the application.
                  nullable: true
                  properties:
                    groupsClaim:
                      description: The declared list claim that workloads with `oauth2ProxyHeaders` receive as the user's groups. By default, they receive no groups.
                      maxLength: 256
                      nullable: true
                      type: string
                    headers:
                      additionalProperties:
                        nullable: true
                        type: string
                      description: The claims to forward as headers. Each key is a header name, and each value is "sub" or the name of a declared claim. The values of a list claim are separated by commas.
                      maxProperties: 16
                      nullable: true
                      type: object
                    namespaces:
                      description: 'The namespaces whose workloads receive the claims in `headers` and `groupsClaim`. Default: all namespaces.'
                      items:
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    token:
                      description: If true, the JWT stays in the Authorization header. By default, the proxy removes a verified JWT.
                      nullable: true
                      type: boolean
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                issuer:
                  description: The exact `iss` claim of the provider's JWTs. It can be a URL or any other string, and must be unique among providers.
                  maxLength: 512
                  minLength: 1
                  nullable: true
                  type: string
                jwks:
                  description: The public keys that verify the provider's JWTs.
                  nullable: true
                  properties:
                    ca:
                      description: PEM-encoded CA certificates that verify the server at `uri`. They are used instead of the public roots on the proxy's host.
                      maxLength: 65536
                      nullable: true
                      type: string
                    inline:
                      description: The JWK Set itself, as JSON.
                      maxLength: 65536
                      nullable: true
                      type: string
                    uri:
                      description: 'The URL from which proxies fetch the keys. Redirects are not followed. The URL must use https, unless an Exception with `finding: plaintext-jwks` allows http.'
                      maxLength: 2048
                      nullable: true
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                loginClient:
                  description: The ID of the public OAuth client that `ztctl login` uses to obtain JWTs for human users. The client ID must also be listed in `audiences`.
                  maxLength: 256
                  nullable: true
                  type: string
                loginClientSecret:
                  description: The client secret that `ztctl login` sends together with `loginClient`. Google requires a secret from desktop clients. The value is public, because the servers give it to anyone who starts a login. Never use the secret of a confidential client.
                  maxLength: 256
                  nullable: true
                  type: string
                loginRedirect:
                  description: 'The redirect URL that is registered for `loginClient`. The provider sends the browser to this URL after a login, so the URL must point to the user''s own machine. If the URL has no port, any free port is used. Default: http://127.0.0.1/callback.'
                  maxLength: 256
                  nullable: true
                  type: string
                subjectClaim:
                  description: 'The claim that identifies a user in Blocks, grants, admin logins and decision records. Set this field if `sub` differs between applications. For example, use oid for Microsoft Entra ID. Default: sub.'
                  maxLength: 64
                  nullable: true
                  pattern: ^[A-Za-z0-9_.:/-]*$
                  type: string
              required:
                - issuer
                - audiences
                - jwks
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: meshes.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Mesh
    plural: meshes
    shortNames:
      - ztmeshes
    singular: mesh
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Mesh holds the mesh-wide settings and defaults. A spec has at most one Mesh, which must be in namespace "mesh".
          properties:
            spec:
              properties:
                acceptAddresses:
                  description: The further addresses of workloads that apply in every namespace. See the Workload's `acceptAddresses` field.
                  items:
                    properties:
                      addresses:
                        description: The accepted IP addresses and CIDR ranges. An address applies only if the Workload's own `addresses` field covers it too.
                        items:
                          type: string
                        maxItems: 64
                        minItems: 1
                        nullable: true
                        type: array
                      workload:
                        description: The workloads whose addresses are accepted, written as namespace/name or namespace/*.
                        maxLength: 127
                        minLength: 1
                        nullable: true
                        type: string
                    required:
                      - workload
                      - addresses
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 1024
                  nullable: true
                  type: array
                acceptExternal:
                  description: The external services that every workload accepts, each written as namespace/name or namespace/*. See the Workload's `acceptExternal` field.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
                accessLog:
                  description: 'Selects what proxies write to their access logs: "all" for every request and connection, "errors" for only errors and denials, or "off" for nothing. The setting does not affect decision records or traffic metrics. Default: all.'
                  enum:
                    - ""
                    - all
                    - errors
                    - "off"
                  nullable: true
                  type: string
                adminLogins:
                  description: Rules that let people and pipelines log in as admins with a JWT from an IdentityProvider. If several rules match, their permissions are combined.
                  items:
                    properties:
                      lifetime:
                        description: 'How long a login remains valid. Default: 8h.'
                        maxLength: 32
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                          - message: must be from 1m to 24h
                            rule: duration(self) >= duration('1m') && duration(self) <= duration('24h')
                      namespaces:
                        description: The namespaces that an admin with the editor role may change. Not set for other roles.
                        items:
                          type: string
                        maxItems: 1024
                        nullable: true
                        type: array
                      role:
                        description: 'The role that matching users receive: admin, editor or viewer.'
                        enum:
                          - admin
                          - editor
                          - viewer
                        nullable: true
                        type: string
                      users:
                        description: The users that this rule applies to. At least one subject or claim is required.
                        nullable: true
                        properties:
                          acr:
                            description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                          amr:
                            description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                          claims:
                            additionalProperties:
                              items:
                                type: string
                              maxItems: 1024
                              minItems: 1
                              nullable: true
                              type: array
                            description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                            maxProperties: 16
                            nullable: true
                            type: object
                          maxAge:
                            description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                            maxLength: 32
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                              - message: must be from 1s to 8760h
                                rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                          provider:
                            description: The name of the IdentityProvider that issues the JWT.
                            maxLength: 63
                            minLength: 1
                            nullable: true
                            type: string
                          subjects:
                            description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                            items:
                              type: string
                            maxItems: 1024
                            nullable: true
                            type: array
                        required:
                          - provider
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    required:
                      - users
                      - role
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                continuous:
                  description: If true, every HTTP and gRPC port is `continuous`, unless it sets `authorizeOnce`.
                  nullable: true
                  type: boolean
                decisions:
                  description: Controls which allowed requests are recorded. Denied requests are always recorded.
                  nullable: true
                  properties:
                    learn:
                      description: The namespaces in learning mode, or "*" for all namespaces. Proxies in these namespaces report every request.
                      items:
                        maxLength: 63
                        minLength: 1
                        pattern: ^(\*|[a-z0-9]([-a-z0-9]*[a-z0-9])?)$
                        type: string
                      maxItems: 1024
                      nullable: true
                      type: array
                    samplePercent:
                      description: 'The percentage of allowed requests to record. A value of 0 selects the default. Default: 1.'
                      maximum: 100
                      nullable: true
                      type: integer
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                dnsSuffixes:
                  description: Assigns DNS suffixes to namespaces, so that service aliases can be used throughout the mesh. By default, only callers in a service's own namespace can use the service's aliases. If an alias ends in a suffix that is assigned to that namespace, callers in all namespaces can use the alias.
                  items:
                    properties:
                      namespace:
                        description: The namespace that owns the suffix. If a service in this namespace has an alias under the suffix, callers in all namespaces can use the alias.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      suffix:
                        description: The DNS suffix. For example, "corp.example" covers that name and all of its subdomains.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                    required:
                      - suffix
                      - namespace
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                envoyStats:
                  description: 'Selects the statistics that Envoy''s admin interface reports: "basic" or "full". With "full", Envoy also counts the responses of each cluster by status and records their times, which costs CPU time in every request. The setting does not affect traffic metrics. Default: basic, or full if the cluster was created by a version that lacked this field.'
                  enum:
                    - ""
                    - basic
                    - full
                  nullable: true
                  type: string
                federation:
                  description: Foreign trust domains whose certificates the mesh accepts. A grant can match identities from these domains only by listing them in `spiffeIDs`.
                  items:
                    properties:
                      bundle:
                        description: The trust domain's PEM-encoded CA certificates. If `endpoint` is set, these certificates are only the initial bundle, and the servers fetch updates from the endpoint.
                        maxLength: 65536
                        nullable: true
                        type: string
                      endpoint:
                        description: The endpoint at which the trust domain publishes its current bundle. The servers fetch bundle updates from this endpoint.
                        nullable: true
                        properties:
                          spiffeID:
                            description: The SPIFFE ID that the endpoint must present. If this field is set, the servers use the https_spiffe profile, and verify their first connection with the CA certificates in the trust domain's `bundle` field. By default, the servers use the https_web profile, which requires a publicly trusted certificate for the URL's host.
                            maxLength: 2048
                            nullable: true
                            type: string
                          url:
                            description: The endpoint's URL. It must use https.
                            maxLength: 2048
                            minLength: 1
                            nullable: true
                            type: string
                        required:
                          - url
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      trustDomain:
                        description: The name of the foreign trust domain.
                        maxLength: 247
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9._]*[a-z0-9])?$
                        type: string
                    required:
                      - trustDomain
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 64
                  nullable: true
                  type: array
                forwardProxy:
                  description: The company's forward proxy. Proxies use it to reach external services, and both servers and proxies use it to fetch key sets, trust bundles and tokens. By default, these connections are direct.
                  nullable: true
                  properties:
                    ca:
                      description: 'The PEM-encoded CA certificates that verify an https proxy. Default: the public roots.'
                      maxLength: 65536
                      nullable: true
                      type: string
                    credential:
                      description: The name of a header Credential in namespace "mesh" that authenticates to the proxy. Its header must be proxy-authorization. By default, connections to the proxy are anonymous.
                      maxLength: 63
                      nullable: true
                      type: string
                    holders:
                      description: The only workloads and gateways that receive the value of `credential`. All others must call the external services behind the proxy through a listed gateway. By default, every workload and gateway that has a destination behind the proxy receives the value.
                      nullable: true
                      properties:
                        namespaces:
                          description: Namespaces whose workloads and gateways may all hold the value.
                          items:
                            type: string
                          maxItems: 1024
                          nullable: true
                          type: array
                        workloads:
                          description: Workloads and EdgeGateways that may hold the value, each written as namespace/name.
                          items:
                            type: string
                          maxItems: 1024
                          nullable: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    noProxy:
                      description: The destinations that are reached directly. An entry is a DNS name, which also matches all of its subdomains, or a CIDR range, which matches destinations that the spec lists by address.
                      items:
                        type: string
                      maxItems: 256
                      nullable: true
                      type: array
                    url:
                      description: The proxy's URL, such as "http://proxy.corp.example:3128". The scheme is http or https.
                      maxLength: 512
                      minLength: 1
                      nullable: true
                      type: string
                  required:
                    - url
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                identity:
                  description: 'The issuer of workload certificates: "ztmesh" or "spire". While the Mesh''s `spire` field is set, the mesh trusts both issuers, so workloads can migrate in either direction. Default: ztmesh.'
                  enum:
                    - ""
                    - ztmesh
                    - spire
                  nullable: true
                  type: string
                jwtIssuer:
                  description: The `iss` claim of JWT-SVIDs. It must be an https URL without a trailing slash. Cloud providers and CI systems fetch the OpenID Connect discovery document and the signing keys from paths under this URL. By default, JWT-SVIDs have no `iss` claim.
                  maxLength: 512
                  nullable: true
                  type: string
                jwtTTL:
                  description: 'The lifetime of JWT-SVIDs. Default: 5m.'
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1m to 1h
                      rule: duration(self) >= duration('1m') && duration(self) <= duration('1h')
                kubernetes:
                  description: Permissions and settings for Kubernetes clusters. A cluster needs no entry if it only runs workloads and the default settings are sufficient.
                  items:
                    properties:
                      domain:
                        description: 'The cluster''s DNS domain. Default: cluster.local.'
                        maxLength: 100
                        nullable: true
                        type: string
                      name:
                        description: The name of the Kubernetes cluster, as passed to `ztd run --kubernetes`.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      owns:
                        description: The mesh namespaces that this Kubernetes cluster owns. Their documents are managed as custom resources in the cluster, instead of with `ztctl apply`. The list may include the namespace "mesh", which contains the mesh-wide documents. Anyone whom the cluster's RBAC rules allow to edit those documents can then administer the mesh. An entry can be a pattern in which `*` matches any characters, such as "team-*" or "*". A pattern never matches "mesh" or a namespace that has documents from another owner.
                        items:
                          type: string
                        maxItems: 4096
                        nullable: true
                        type: array
                      podsBelongTo:
                        additionalProperties:
                          nullable: true
                          type: string
                        description: Maps Kubernetes namespaces to mesh namespaces. Workloads in a mesh namespace may select the pods of the Kubernetes namespaces that map to it. By default, a Kubernetes namespace maps to the mesh namespace with the same name.
                        maxProperties: 4096
                        nullable: true
                        type: object
                      provider:
                        description: The IdentityProvider that verifies the cluster's service account tokens. Set this field if the ztmesh servers cannot reach the cluster's API server.
                        maxLength: 63
                        nullable: true
                        type: string
                    required:
                      - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                maxConnectionAge:
                  description: 'The maximum age of a connection between proxies. Older connections are drained and closed, except TCP connections to a callee that has an agent. Default: 30m.'
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 10s to 24h
                      rule: duration(self) >= duration('10s') && duration(self) <= duration('24h')
                networks:
                  description: The networks whose instances some callers cannot dial directly, such as a cluster's pod network or another site. An instance that belongs to none of them is in the network "default". By default, all callers dial all instances directly.
                  items:
                    properties:
                      cidrs:
                        description: The address ranges of the network's machines. If they overlap with those of another network, list the ranges of both, also for pods. The gateway forwards calls only to addresses in these ranges, and to the pods of watched clusters.
                        items:
                          type: string
                        maxItems: 256
                        nullable: true
                        type: array
                      clusters:
                        description: The Kubernetes clusters whose pods are in the network.
                        items:
                          type: string
                        maxItems: 64
                        nullable: true
                        type: array
                      gateway:
                        description: The gateway through which callers in other networks reach this network's instances.
                        nullable: true
                        properties:
                          addresses:
                            description: The host:port addresses at which other networks reach the gateway. List each instance, or a load balancer in front of the instances. A host is an IP address or a DNS name, which the callers resolve.
                            items:
                              type: string
                            maxItems: 32
                            minItems: 1
                            nullable: true
                            type: array
                          attest:
                            description: 'The attestation methods that the gateway''s instances can use to enroll, in addition to join tokens. Default: the gateway pods that the Helm chart runs in the first of the network''s `clusters`. With `attest: {}`, only join tokens work.'
                            nullable: true
                            properties:
                              aws:
                                description: Accepts Amazon EC2 instances.
                                items:
                                  properties:
                                    accounts:
                                      description: The AWS account IDs to accept.
                                      items:
                                        pattern: ^[0-9]{12}$
                                        type: string
                                      maxItems: 256
                                      minItems: 1
                                      nullable: true
                                      type: array
                                    certificates:
                                      description: The PEM-encoded AWS certificates that verify instance identity documents. They are needed only for regions whose certificates are not built into this version of ztmesh.
                                      maxLength: 65536
                                      nullable: true
                                      type: string
                                    regions:
                                      description: 'The AWS regions to accept, such as eu-central-1. Default: all regions.'
                                      items:
                                        type: string
                                      maxItems: 64
                                      nullable: true
                                      type: array
                                  required:
                                    - accounts
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                maxItems: 64
                                nullable: true
                                type: array
                              kubernetes:
                                description: Accepts Kubernetes pods. The `user` field does not apply to pods.
                                nullable: true
                                properties:
                                  cluster:
                                    description: The name of the Kubernetes cluster, as passed to `ztd run --kubernetes`.
                                    maxLength: 63
                                    minLength: 1
                                    nullable: true
                                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                    type: string
                                  namespace:
                                    description: 'The Kubernetes namespace of the pods. Default: the workload''s namespace. To use another Kubernetes namespace, map it to the workload''s namespace in the Mesh''s `podsBelongTo` field.'
                                    maxLength: 63
                                    nullable: true
                                    type: string
                                  serviceAccount:
                                    description: 'The service account of the pods. Default: the workload''s name.'
                                    maxLength: 253
                                    nullable: true
                                    type: string
                                required:
                                  - cluster
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              noJoinTokens:
                                description: If true, instances cannot enroll with a join token.
                                nullable: true
                                type: boolean
                              spire:
                                description: The SPIRE registration entry that identifies the workload.
                                nullable: true
                                properties:
                                  parent:
                                    description: The entry's parent, which is the SPIFFE ID of a SPIRE agent or a node alias.
                                    maxLength: 2048
                                    minLength: 1
                                    nullable: true
                                    type: string
                                  selectors:
                                    description: SPIRE selectors, such as "unix:user:orders". All selectors must match.
                                    items:
                                      type: string
                                    maxItems: 32
                                    minItems: 1
                                    nullable: true
                                    type: array
                                required:
                                  - parent
                                  - selectors
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tokens:
                                description: Accepts machines and jobs that have a JWT from an IdentityProvider. Typical providers are Google Cloud, Azure and CI systems.
                                items:
                                  properties:
                                    instanceClaim:
                                      description: The JWT claim that identifies the machine. If this field is not set, each JWT counts as a separate machine and enrolls one instance.
                                      maxLength: 64
                                      nullable: true
                                      type: string
                                    users:
                                      description: The JWTs to accept. At least one subject or claim is required. A provider alone is not enough, because providers such as accounts.google.com issue JWTs to anyone, so anyone could enroll.
                                      nullable: true
                                      properties:
                                        acr:
                                          description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                                          items:
                                            type: string
                                          maxItems: 64
                                          nullable: true
                                          type: array
                                        amr:
                                          description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                                          items:
                                            type: string
                                          maxItems: 64
                                          nullable: true
                                          type: array
                                        claims:
                                          additionalProperties:
                                            items:
                                              type: string
                                            maxItems: 1024
                                            minItems: 1
                                            nullable: true
                                            type: array
                                          description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                                          maxProperties: 16
                                          nullable: true
                                          type: object
                                        maxAge:
                                          description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                                          maxLength: 32
                                          nullable: true
                                          type: string
                                          x-kubernetes-validations:
                                            - message: must be from 1s to 8760h
                                              rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                                        provider:
                                          description: The name of the IdentityProvider that issues the JWT.
                                          maxLength: 63
                                          minLength: 1
                                          nullable: true
                                          type: string
                                        subjects:
                                          description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                                          items:
                                            type: string
                                          maxItems: 1024
                                          nullable: true
                                          type: array
                                      required:
                                        - provider
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                  required:
                                    - users
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                maxItems: 64
                                nullable: true
                                type: array
                              user:
                                description: 'The Unix user that runs the application. If several workloads can run on the same machine, they must have different Unix users, so that attestation can tell them apart. Default: any user.'
                                maxLength: 32
                                nullable: true
                                pattern: ^([a-z_][-a-z0-9_]*)?$
                                type: string
                              x509:
                                description: Accepts machines that already have an X.509 certificate.
                                items:
                                  properties:
                                    ca:
                                      description: The PEM-encoded CA certificates that verify the machines' certificates.
                                      maxLength: 65536
                                      minLength: 1
                                      nullable: true
                                      type: string
                                    names:
                                      description: Patterns for the names that a machine's certificate must contain. At least one pattern must match a DNS name or URI in the certificate. In a pattern, "*" matches any sequence of characters other than "." and "/".
                                      items:
                                        type: string
                                      maxItems: 256
                                      minItems: 1
                                      nullable: true
                                      type: array
                                  required:
                                    - ca
                                    - names
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                maxItems: 64
                                nullable: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          port:
                            description: 'The port on which the gateway''s instances listen. Default: 15443.'
                            maximum: 65535
                            nullable: true
                            type: integer
                        required:
                          - addresses
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      name:
                        description: The network's name. Its gateway has the identity mesh/NAME. An entry with the name "default" describes the network of all instances that belong to no other network.
                        maxLength: 40
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      reachableFrom:
                        description: The other networks whose callers can dial this network's instances directly. By default, callers in all other networks use the gateway, or dial directly if there is no gateway.
                        items:
                          type: string
                        maxItems: 64
                        nullable: true
                        type: array
                      routed:
                        description: Set this field if the servers see the real addresses of the network's machines, without a NAT or a load balancer in between. Every machine that connects from `cidrs` then belongs to the network. By default, a machine joins the network by enrolling through its gateway.
                        nullable: true
                        type: boolean
                      servers:
                        description: 'The host:port addresses at which this network reaches the node port of the servers, such as a load balancer. Default: the addresses that the servers advertise.'
                        items:
                          type: string
                        maxItems: 16
                        nullable: true
                        type: array
                    required:
                      - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 64
                  nullable: true
                  type: array
                outageTarget:
                  description: How long workloads should keep working during a control plane outage. `ztctl budget` warns about workloads that would fail sooner. `svidTTL` must be at least twice this value, because a certificate that is about to be renewed when an outage starts has only half of its lifetime left.
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1m to 12h
                      rule: duration(self) >= duration('1m') && duration(self) <= duration('12h')
                quotas:
                  description: Overrides the default limits on the size of each namespace.
                  items:
                    properties:
                      addresses:
                        description: 'The maximum total number of entries in the `addresses` of the namespace''s Workloads. Default: 4096.'
                        nullable: true
                        type: integer
                      documents:
                        description: 'The maximum number of documents, not counting the Blocks that `ztctl block` created. Default: 50000.'
                        nullable: true
                        type: integer
                      kubernetesPorts:
                        description: 'The maximum total number of ports in the namespace''s Kubernetes Services that route to workloads, in each cluster. A headless Service counts as one port. Default: 10000.'
                        nullable: true
                        type: integer
                      memoryMiB:
                        description: 'The maximum memory, in MiB, that the namespace''s Grants, routes and services may need in one proxy, and in one server. The servers estimate it from the documents. Default: 256.'
                        maximum: 1048576
                        nullable: true
                        type: integer
                      namespaces:
                        description: The namespaces that the limits apply to, or "*" for all namespaces.
                        items:
                          maxLength: 63
                          minLength: 1
                          pattern: ^(\*|[a-z0-9]([-a-z0-9]*[a-z0-9])?)$
                          type: string
                        maxItems: 1024
                        minItems: 1
                        nullable: true
                        type: array
                      pairs:
                        description: 'The maximum number of pairs of a caller and a port that the namespace''s grants may create. All callers of a grant that are outside the namespace count as one caller. Default: 250000.'
                        nullable: true
                        type: integer
                      services:
                        description: 'The maximum number of services, which are the Service documents and the Workloads that serve ports. Default: 8000.'
                        nullable: true
                        type: integer
                      virtualAddressPercent:
                        description: 'The maximum share of the addresses in `virtualCIDR`, in percent. The addresses of deleted services count until the namespace reuses them. Default: 25.'
                        maximum: 100
                        nullable: true
                        type: integer
                    required:
                      - namespaces
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 1024
                  nullable: true
                  type: array
                refuseWithoutWorkload:
                  description: 'The mesh namespaces in which a sidecar refuses all outbound traffic of its pod while no Workload selects the pod. An entry can be a pattern in which `*` matches any characters, such as "team-*" or "*". By default, a new pod without a Workload can call every destination outside the mesh, so removing a Workload lifts its `otherDestinations: refuse`.'
                  items:
                    type: string
                  maxItems: 4096
                  nullable: true
                  type: array
                returnWithin:
                  description: The grace period for expired certificates. During this period, an instance may still use its old key to obtain a new certificate. By default, an expired certificate cannot be renewed.
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1m to 8760h
                      rule: duration(self) >= duration('1m') && duration(self) <= duration('8760h')
                rootRotation:
                  description: 'Whether the servers replace a built-in root CA before it expires: "automatic" or "manual". An automatic rotation never revokes the old root, which stays trusted until it expires. Default: automatic.'
                  enum:
                    - ""
                    - automatic
                    - manual
                  nullable: true
                  type: string
                routing:
                  description: 'How intercepted calls are routed: "address" or "name". With "address", the dialed address selects the service, ports accept any Host header, applications see their callers'' addresses, workloads that share a host must call each other through their proxies, and an Exception lets meshed callers reach pods that have no sidecar. With "name", the Host header selects the service, and applications see every caller as 127.0.0.1. Default: address, or name if the cluster was created by a version that lacked this field.'
                  enum:
                    - ""
                    - address
                    - name
                  nullable: true
                  type: string
                spire:
                  description: The SPIRE deployment for this trust domain.
                  nullable: true
                  properties:
                    parents:
                      description: The SPIRE parent IDs that each namespace may use. A workload's `attest.spire` field can name only a parent that is listed here for the workload's namespace.
                      items:
                        properties:
                          namespace:
                            description: The namespace whose workloads may use the parents.
                            maxLength: 63
                            minLength: 1
                            nullable: true
                            pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                            type: string
                          parents:
                            description: The SPIFFE IDs of SPIRE agents or node aliases. An ID that ends in "/*" matches every ID under that prefix.
                            items:
                              type: string
                            maxItems: 1024
                            minItems: 1
                            nullable: true
                            type: array
                        required:
                          - namespace
                          - parents
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 1024
                      nullable: true
                      type: array
                    server:
                      description: The address of the SPIRE server's API, as host:port.
                      maxLength: 261
                      minLength: 1
                      nullable: true
                      type: string
                  required:
                    - server
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                svidTTL:
                  description: 'The lifetime of workload certificates. Default: 2h.'
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1m to 24h
                      rule: duration(self) >= duration('1m') && duration(self) <= duration('24h')
                tracing:
                  description: Sends a span for sampled HTTP requests and gRPC calls to an OpenTelemetry collector. By default, proxies create no spans and forward trace headers unchanged.
                  nullable: true
                  properties:
                    ca:
                      description: 'The PEM-encoded CA certificates that verify an https collector. Default: the public roots of each proxy''s host.'
                      maxLength: 65536
                      nullable: true
                      type: string
                    collector:
                      description: The URL of the collector's OTLP endpoint, such as "https://otel.corp.example:4317". With the scheme "http", spans are sent without TLS, unless the host is a service of the mesh.
                      maxLength: 512
                      minLength: 1
                      nullable: true
                      type: string
                    protocol:
                      description: 'The OTLP transport: "grpc" or "http". Default: http if the URL has a path or the port 4318, and otherwise grpc.'
                      enum:
                        - ""
                        - grpc
                        - http
                      nullable: true
                      type: string
                    samplePercent:
                      description: 'The percentage of new traces to sample, such as 0.1. A request that carries W3C trace context keeps the sampling decision of its parent, so 0 records only the traces that applications start. Default: 1.'
                      maximum: 100
                      minimum: 0
                      nullable: true
                      type: number
                  required:
                    - collector
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                trustDomain:
                  description: The SPIFFE trust domain of all workloads. It must match the trust domain that was passed to `ztd init`, and cannot be changed.
                  maxLength: 247
                  minLength: 1
                  nullable: true
                  pattern: ^[a-z0-9]([-a-z0-9._]*[a-z0-9])?$
                  type: string
                trustDomainAliases:
                  description: Former names of the trust domain, for use during a migration. An identity in a former domain is equivalent to the same identity in the current domain. Certificates from a former domain are verified with the mesh's own roots, unless `federation` has a bundle for that domain.
                  items:
                    type: string
                  maxItems: 8
                  nullable: true
                  type: array
                vaultPaths:
                  description: The Vault secrets that Credentials may use, and the hosts to which their values may be sent.
                  items:
                    properties:
                      aws:
                        description: If set, only a Credential that signs for this AWS service and region may use the secret.
                        nullable: true
                        properties:
                          region:
                            description: The AWS region, such as "eu-central-1".
                            maxLength: 64
                            minLength: 1
                            nullable: true
                            pattern: ^[a-z0-9][-a-z0-9]*$
                            type: string
                          service:
                            description: The signing name of the AWS service, such as "s3" or "sqs".
                            maxLength: 64
                            minLength: 1
                            nullable: true
                            pattern: ^[a-z0-9][-a-z0-9]*$
                            type: string
                        required:
                          - service
                          - region
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      customTLS:
                        description: If true, the value may be sent to servers that a private CA verifies, or without TLS. By default, the servers must have publicly trusted certificates.
                        nullable: true
                        type: boolean
                      header:
                        description: If set, only a Credential with this header name and prefix may use the secret. An entry can set one of `header`, `oauth` and `aws`. By default, the namespace's editors choose how the value is sent.
                        nullable: true
                        properties:
                          name:
                            description: The header's name, such as "authorization" or "x-api-key".
                            maxLength: 128
                            minLength: 1
                            nullable: true
                            type: string
                          prefix:
                            description: The text that precedes the value, such as "Bearer ".
                            maxLength: 128
                            nullable: true
                            type: string
                        required:
                          - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      hosts:
                        description: The hosts to which the value may be sent, each written as host or host:port. For an OAuth Credential, the list must include the host of the token URL.
                        items:
                          type: string
                        maxItems: 256
                        minItems: 1
                        nullable: true
                        type: array
                      namespace:
                        description: The namespace whose Credentials may use the secret.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      oauth:
                        description: If set, only a Credential with these OAuth settings may use the secret. It may request fewer scopes.
                        nullable: true
                        properties:
                          ca:
                            description: 'The PEM-encoded CA certificates that verify the token endpoint. Default: the public roots.'
                            maxLength: 65536
                            nullable: true
                            type: string
                          clientID:
                            description: The client's ID.
                            maxLength: 512
                            minLength: 1
                            nullable: true
                            type: string
                          parameters:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: Additional parameters of the token request, such as `audience` or `resource`.
                            maxProperties: 16
                            nullable: true
                            type: object
                          scopes:
                            description: The scopes to request.
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                          tokenURL:
                            description: The URL of the token endpoint. It must use https.
                            maxLength: 2048
                            minLength: 1
                            nullable: true
                            type: string
                        required:
                          - tokenURL
                          - clientID
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      path:
                        description: The path of a secret as `vault kv get` accepts it, such as "secret/shop/pay". A path that ends in "/*" matches every secret under that prefix.
                        maxLength: 512
                        minLength: 1
                        nullable: true
                        type: string
                      via:
                        description: The only EdgeGateway that may receive the value, as namespace/name. By default, the proxies of callers may receive the value too.
                        maxLength: 127
                        nullable: true
                        type: string
                    required:
                      - path
                      - namespace
                      - hosts
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 1024
                  nullable: true
                  type: array
                virtualCIDR:
                  description: 'The IPv4 range for the virtual addresses of services. Applications use virtual addresses on hosts where the agent redirects outbound calls through Envoy. The lower half of the range is for HTTP and gRPC, and the upper half is for TCP. Default: 240.77.0.0/16, which is enough for 32,000 services.'
                  maxLength: 18
                  nullable: true
                  type: string
              required:
                - trustDomain
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: segments.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Segment
    plural: segments
    shortNames:
      - ztsegments
    singular: segment
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Segment puts a boundary around a group of workloads. A grant can allow a call from outside the segment only if the `admits` field lists the caller's segment. A Segment must be in namespace "mesh". Each workload can be in at most one segment.
          properties:
            spec:
              properties:
                admits:
                  description: The other segments whose workloads may be granted access to this segment. Calls within this segment do not need an entry. A caller that belongs to no segment can never be granted access to this segment.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
                allowPreflight:
                  description: If true, `requireUser` does not apply to CORS preflight requests, which browsers send without credentials. The caller still needs a grant.
                  nullable: true
                  type: boolean
                continuous:
                  description: If true, every HTTP and gRPC port of this segment's workloads is `continuous`, unless it sets `authorizeOnce`.
                  nullable: true
                  type: boolean
                maxConnectionAge:
                  description: The maximum age of proxy connections for this segment's workloads. It overrides the Mesh's `maxConnectionAge`.
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 10s to 24h
                      rule: duration(self) >= duration('10s') && duration(self) <= duration('24h')
                namespaces:
                  description: Adds every workload in the listed namespaces to the segment.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
                requireUser:
                  description: The name of an IdentityProvider. If set, requests to this segment's workloads must carry an end user's JWT from that provider. If a grant sets `from.users`, that setting applies to the grant's requests instead of this requirement.
                  maxLength: 63
                  nullable: true
                  type: string
                svidTTL:
                  description: The lifetime of certificates for this segment's workloads. It overrides the Mesh's `svidTTL`.
                  maxLength: 32
                  nullable: true
                  type: string
                  x-kubernetes-validations:
                    - message: must be from 1m to 24h
                      rule: duration(self) >= duration('1m') && duration(self) <= duration('24h')
                workloads:
                  description: Adds the listed workloads to the segment, each written as namespace/name.
                  items:
                    type: string
                  maxItems: 1024
                  nullable: true
                  type: array
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: services.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Service
    plural: services
    shortNames:
      - ztservices
    singular: service
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Service defines a name for a group of workloads or for a destination outside the mesh. The workloads must be in the Service's namespace. Set exactly one of `workloads` and `external`.
          properties:
            spec:
              properties:
                aliases:
                  description: Additional DNS names that callers already use for the service, such as "orders.corp.example". Callers in the service's namespace can use every alias. Callers in other namespaces can use an alias only if the Mesh's `dnsSuffixes` field assigns the alias's suffix to the service's namespace. In the service's namespace, an alias takes precedence over the external hosts and short service names of other namespaces.
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
                external:
                  description: A destination outside the mesh.
                  nullable: true
                  properties:
                    addresses:
                      description: The IP addresses and CIDR ranges of a destination that applications call by address. The service must set `tls.passthrough` or `tls.disabled`, because the proxy has no name with which to verify a certificate.
                      items:
                        type: string
                      maxItems: 256
                      nullable: true
                      type: array
                    credential:
                      description: The name of a Credential in the service's namespace. The proxy adds the credential to every request.
                      maxLength: 63
                      nullable: true
                      type: string
                    encodedSlashes:
                      description: 'How to handle request paths that contain "%2F" or "%5C". The value "refuse" denies these requests, and "allow" accepts them. With "allow", a grant that sets `paths` must match both the original and the decoded path. Default: allow, because many public APIs use encoded slashes.'
                      enum:
                        - ""
                        - refuse
                        - allow
                      nullable: true
                      type: string
                    hosts:
                      description: The host names of the destination. A name that starts with "*." matches all of its subdomains. The server's certificate must be valid for the host name that is called.
                      items:
                        type: string
                      maxItems: 64
                      nullable: true
                      type: array
                    idleTimeout:
                      description: 'How long a request, upgraded connection or TCP connection may be idle in both directions before it is closed. Default: 24h, or 168h for TCP.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 1s to 168h
                          rule: duration(self) >= duration('1s') && duration(self) <= duration('168h')
                    maxConnections:
                      description: 'The maximum number of concurrent requests, upgraded connections or TCP connections from each calling proxy. Above the limit, callers receive status 503, or their TCP connections are closed. Default: 50000.'
                      maximum: 1000000
                      nullable: true
                      type: integer
                    port:
                      description: The port on which the destination listens.
                      maximum: 65535
                      nullable: true
                      type: integer
                    portRanges:
                      description: The ranges of ports on which a TCP destination listens, such as "50000-50100" for passive FTP. They add to `port` or `ports`, which are then optional. On these ports, the proxy does not wait for the client to send first.
                      items:
                        type: string
                      maxItems: 16
                      nullable: true
                      type: array
                    ports:
                      description: The ports on which the destination listens, if there are several. A grant covers all of them.
                      items:
                        maximum: 65535
                        minimum: 1
                        type: integer
                      maxItems: 32
                      nullable: true
                      type: array
                    protocol:
                      description: 'The destination''s protocol. Default: http. The default is tcp for a service that has `addresses` or `portRanges`, and for a passthrough service on the standard port of a protocol that starts TLS late, such as PostgreSQL or MySQL.'
                      enum:
                        - ""
                        - http
                        - http2
                        - grpc
                        - tcp
                      nullable: true
                      type: string
                    serverFirst:
                      description: Set to true for a TCP protocol in which the server sends data first, so that the proxy does not wait for the client. It is implied on the standard ports of such protocols, such as MySQL, SMTP and SSH.
                      nullable: true
                      type: boolean
                    timeout:
                      description: 'The maximum time from the end of a request to the last byte of its response. When the timeout expires, the caller receives status 504. If the response has already started, it is aborted instead. The timeout does not apply to upgraded connections or TCP. Default: no limit.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 1ms to 168h
                          rule: duration(self) >= duration('1ms') && duration(self) <= duration('168h')
                    tls:
                      description: How the destination's certificate is verified. By default, it is verified with the public roots on the proxy's host.
                      nullable: true
                      properties:
                        ca:
                          description: PEM-encoded CA certificates to trust instead of the public roots.
                          maxLength: 65536
                          nullable: true
                          type: string
                        clientCertificate:
                          description: The name of a `clientCertificate` Credential in the service's namespace. The proxy presents the certificate when it adds TLS. The service can also have a `credential`.
                          maxLength: 63
                          nullable: true
                          type: string
                        disabled:
                          description: 'If true, the proxy connects without TLS. This requires an Exception with `finding: plaintext-egress`.'
                          nullable: true
                          type: boolean
                        passthrough:
                          description: If true, applications may use TLS themselves, and the proxy forwards their connections without decrypting them. Only a grant without methods, paths and conditions allows such a connection. A passthrough service cannot have a credential.
                          nullable: true
                          type: boolean
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    via:
                      description: The EdgeGateway through which calls leave the mesh, as name or namespace/name. The gateway authorizes each call, and only the gateway receives the service's credential. By default, callers connect directly.
                      maxLength: 127
                      nullable: true
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                workloads:
                  description: The workloads that provide the service, all in the service's own namespace. If several of these workloads serve a port with the same name, they must use the same number and protocol for that port.
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: serviceroutes.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: ServiceRoute
    plural: serviceroutes
    shortNames:
      - ztserviceroutes
    singular: serviceroute
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: ServiceRoute distributes the calls to a service in the route's namespace among the service's workloads, or among subsets of their instances. A route never allows a request. Callers need a Grant for the service, as they do without a route.
          properties:
            spec:
              properties:
                kubernetesService:
                  description: The name of a Kubernetes Service that selects the service's pods. If set, the route applies only to calls to that Kubernetes Service. By default, the route applies to the service's names in the mesh, and to the Kubernetes Service that has the same name as the service.
                  maxLength: 63
                  nullable: true
                  type: string
                ports:
                  description: 'The names of the ports whose calls are routed. A call can follow only one route. Default: all ports that are not TCP ports.'
                  items:
                    type: string
                  maxItems: 32
                  nullable: true
                  type: array
                rules:
                  description: The first rule that matches a request handles it. A request that matches no rule goes to the service's instances that are in none of the subsets that the rules name.
                  items:
                    properties:
                      acmeThumbprint:
                        description: Answers the ACME challenge in `paths` for the account with this key thumbprint, in place of `to`. Only the servers set it, in the routes that they derive for cert-manager.
                        maxLength: 43
                        nullable: true
                        type: string
                      headers:
                        additionalProperties:
                          items:
                            type: string
                          maxItems: 1024
                          minItems: 1
                          nullable: true
                          type: array
                        description: The request headers to match, keyed by lowercase name. Each header must equal one of the values listed for it. If a request repeats a custom header, one matching line is enough.
                        maxProperties: 16
                        nullable: true
                        type: object
                      maxBodyBytes:
                        description: A size limit for this rule that replaces the route's `maxBodyBytes`.
                        nullable: true
                        type: integer
                      methods:
                        description: 'The HTTP methods to match. Default: all methods.'
                        items:
                          type: string
                        maxItems: 16
                        nullable: true
                        type: array
                      name:
                        description: A description of the rule, which does not affect requests.
                        maxLength: 320
                        nullable: true
                        type: string
                      paths:
                        description: 'The paths to match, in the syntax of a grant''s `paths`. A gRPC method has the path /pkg.Service/Method. Default: all paths.'
                        items:
                          type: string
                        maxItems: 64
                        nullable: true
                        type: array
                      query:
                        additionalProperties:
                          items:
                            type: string
                          maxItems: 1024
                          minItems: 1
                          nullable: true
                          type: array
                        description: The query parameters to match, keyed by name. The first occurrence of each parameter must equal one of the values listed for it.
                        maxProperties: 16
                        nullable: true
                        type: object
                      redirect:
                        description: Responds with a redirect.
                        nullable: true
                        properties:
                          host:
                            description: 'The new host, optionally with a port. Default: the request''s host.'
                            maxLength: 259
                            nullable: true
                            type: string
                          path:
                            description: 'The new path. Default: the request''s path.'
                            maxLength: 2048
                            nullable: true
                            type: string
                          port:
                            description: The port of the new URL. It cannot be combined with a port in `host`.
                            maximum: 65535
                            nullable: true
                            type: integer
                          prefix:
                            description: Replaces the part of the path that comes before "/**" in the rule's `paths`. It cannot be combined with `path`.
                            maxLength: 2048
                            nullable: true
                            type: string
                          scheme:
                            description: 'The scheme of the new URL: "https" or "http". Default: https.'
                            enum:
                              - ""
                              - http
                              - https
                            nullable: true
                            type: string
                          status:
                            description: 'The status code: 301, 302, 303, 307 or 308. Default: 302.'
                            nullable: true
                            type: integer
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      requestHeaders:
                        description: The changes to a request before the gateway forwards it.
                        nullable: true
                        properties:
                          add:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to add. Existing headers of the same name are kept.
                            maxProperties: 32
                            nullable: true
                            type: object
                          remove:
                            description: The headers to remove.
                            items:
                              type: string
                            maxItems: 32
                            nullable: true
                            type: array
                          set:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to set. They replace existing headers of the same name.
                            maxProperties: 32
                            nullable: true
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      requestsPerMinute:
                        description: A rate limit for this rule that replaces the route's `requestsPerMinute`.
                        maximum: 100000000
                        nullable: true
                        type: integer
                      responseHeaders:
                        description: The changes to a response.
                        nullable: true
                        properties:
                          add:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to add. Existing headers of the same name are kept.
                            maxProperties: 32
                            nullable: true
                            type: object
                          remove:
                            description: The headers to remove.
                            items:
                              type: string
                            maxItems: 32
                            nullable: true
                            type: array
                          set:
                            additionalProperties:
                              nullable: true
                              type: string
                            description: The headers to set. They replace existing headers of the same name.
                            maxProperties: 32
                            nullable: true
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      retry:
                        description: Retries failed requests. By default, a request is retried once, and only after a connection failure.
                        nullable: true
                        properties:
                          attemptTimeout:
                            description: 'How long each attempt may wait for the start of its response. Default: no limit.'
                            maxLength: 32
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                              - message: must be from 1ms to 168h
                                rule: duration(self) >= duration('1ms') && duration(self) <= duration('168h')
                          attempts:
                            description: 'The maximum number of retries after the first attempt. The value 0 disables all retries. Default: 2.'
                            maximum: 10
                            nullable: true
                            type: integer
                          backoff:
                            description: 'The longest pause before the first retry. Each pause is random, and its limit grows with each retry. Default: 25ms.'
                            maxLength: 32
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                              - message: must be from 1ms to 1m
                                rule: duration(self) >= duration('1ms') && duration(self) <= duration('1m')
                          budgetPercent:
                            description: 'Limits the concurrent retries of each proxy to this percentage of its open repeatable requests to a backend, but always allows 3. Default: 20.'
                            maximum: 100
                            nullable: true
                            type: integer
                          grpcStatuses:
                            description: 'The gRPC statuses that cause a retry, such as "unavailable" or "resource-exhausted". Default: unavailable.'
                            items:
                              type: string
                            maxItems: 8
                            nullable: true
                            type: array
                          nonIdempotent:
                            description: If true, requests that are not idempotent, such as POST requests and gRPC calls, are retried even if the application may have received them. By default, they are retried only if they were never sent.
                            nullable: true
                            type: boolean
                          statuses:
                            description: 'The HTTP statuses that cause a retry, in addition to connection failures. Default: 502, 503 and 504.'
                            items:
                              type: integer
                            maxItems: 16
                            nullable: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      rewrite:
                        description: Changes the path before the gateway forwards the request. Grants apply to the new path.
                        nullable: true
                        properties:
                          path:
                            description: Replaces the whole path.
                            maxLength: 2048
                            nullable: true
                            type: string
                          prefix:
                            description: Replaces the part of the path that comes before "/**" in the rule's `paths`. The value "/" removes that part.
                            maxLength: 2048
                            nullable: true
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      timeout:
                        description: 'The maximum time from the end of a request to the last byte of its response, including all retries. When it expires, the client receives status 504. The port''s own `timeout` still applies. Default: the port''s `timeout`.'
                        maxLength: 32
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                          - message: must be from 1ms to 168h
                            rule: duration(self) >= duration('1ms') && duration(self) <= duration('168h')
                      to:
                        description: The services that receive the requests. In a ServiceRoute, the default is the route's own service.
                        items:
                          properties:
                            port:
                              description: The name of the port. Required if the service has several ports that are not TCP ports. Not supported in a ServiceRoute, which keeps the port.
                              maxLength: 63
                              nullable: true
                              type: string
                            service:
                              description: The name of a Service or a Workload in the route's namespace. An external service needs exactly one exact host, which the gateway's `destinations` must cover. In a ServiceRoute, it is the route's service or one of its workloads. Required unless `status` is set.
                              maxLength: 127
                              nullable: true
                              type: string
                            status:
                              description: 'Answers the backend''s share of the requests with this status instead of forwarding them: 404, 500 or 503. It cannot be combined with `service`, `port` or `subset`.'
                              nullable: true
                              type: integer
                            subset:
                              description: Selects only the instances that run with `ztagent run --subset` and this name, and the pods that the Kubernetes Service of this name selects. By default, the backend has the service's instances that are in none of the subsets that the route names.
                              maxLength: 63
                              nullable: true
                              type: string
                            weight:
                              description: 'The backend''s share of the requests, relative to the weights of the rule''s other backends. A backend with the weight 0 receives no requests. Default: 1.'
                              maximum: 1000000
                              nullable: true
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 16
                        nullable: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 64
                  minItems: 1
                  nullable: true
                  type: array
                service:
                  description: The name of the Service or Workload whose calls are routed.
                  maxLength: 127
                  minLength: 1
                  nullable: true
                  type: string
              required:
                - service
                - rules
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: workloads.ztmesh.dev
spec:
  group: ztmesh.dev
  names:
    categories:
      - ztmesh
    kind: Workload
    plural: workloads
    shortNames:
      - ztworkloads
    singular: workload
  scope: Namespaced
  versions:
    - additionalPrinterColumns:
        - jsonPath: .status.conditions[?(@.type=="Accepted")].status
          name: Accepted
          priority: 0
          type: string
        - jsonPath: .status.conditions[?(@.type=="Enforced")].status
          name: Enforced
          priority: 0
          type: string
        - jsonPath: .status.proxies
          name: Proxies
          priority: 0
          type: string
        - jsonPath: .status.revision
          name: Revision
          priority: 0
          type: integer
        - jsonPath: .metadata.creationTimestamp
          name: Age
          priority: 0
          type: date
        - jsonPath: .status.conditions[?(@.type=="Accepted")].message
          name: Problems
          priority: 1
          type: string
      name: v1alpha1
      schema:
        openAPIV3Schema:
          description: Workload defines one identity, `spiffe://<trustDomain>/ns/<namespace>/sa/<name>`. A workload that sets `serves` is also a service with the same name.
          properties:
            spec:
              properties:
                acceptAddresses:
                  description: The further addresses of workloads in other namespaces that apply to this workload. This workload's calls to an accepted address require the identity of the address's workload, and plaintext calls from the address count as calls of that workload. The addresses of workloads in the same namespace and in namespace "mesh" are always accepted.
                  items:
                    properties:
                      addresses:
                        description: The accepted IP addresses and CIDR ranges. An address applies only if the Workload's own `addresses` field covers it too.
                        items:
                          type: string
                        maxItems: 64
                        minItems: 1
                        nullable: true
                        type: array
                      workload:
                        description: The workloads whose addresses are accepted, written as namespace/name or namespace/*.
                        maxLength: 127
                        minLength: 1
                        nullable: true
                        type: string
                    required:
                      - workload
                      - addresses
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 256
                  nullable: true
                  type: array
                acceptExternal:
                  description: The external services of other namespaces that may receive this workload's intercepted calls, each written as namespace/name or namespace/*. The workload also needs a grant for each service. If a granted external service is not accepted here or in the Mesh, the workload can call it only through the explicit proxy port. External services in the workload's own namespace and in namespace "mesh" are always accepted.
                  items:
                    type: string
                  maxItems: 256
                  nullable: true
                  type: array
                accessLog:
                  description: 'Selects what the workload''s proxies write to their access logs: "all", "errors" or "off". Default: the Mesh''s `accessLog`.'
                  enum:
                    - ""
                    - all
                    - errors
                    - "off"
                  nullable: true
                  type: string
                addressCIDRs:
                  description: The CIDR ranges from which an instance may choose the address that its peers dial. By default, peers dial the source address from which the instance connects to the servers. Set this field if peers must dial a different address, for example because of NAT or a load balancer.
                  items:
                    type: string
                  maxItems: 32
                  nullable: true
                  type: array
                addresses:
                  description: Further addresses at which callers reach the workload's hosts. An IP address, such as a floating address, selects whichever instance holds it. A CIDR range covers the addresses that the instances have in that range, such as their IPv6 addresses or their addresses on a second network. The hosts must use interception. The addresses apply in the workload's namespace, and elsewhere only as far as `acceptAddresses` lists them.
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
                aliases:
                  description: Additional DNS names for the workload's service, such as "orders.corp.example". Callers in the workload's namespace can use every alias. Callers in other namespaces can use an alias only if the Mesh's `dnsSuffixes` field assigns the alias's suffix to the workload's namespace. In the workload's namespace, an alias takes precedence over the external hosts and short service names of other namespaces.
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
                attest:
                  description: The attestation methods that the workload's instances can use to enroll. Join tokens can still be used as well.
                  nullable: true
                  properties:
                    aws:
                      description: Accepts Amazon EC2 instances.
                      items:
                        properties:
                          accounts:
                            description: The AWS account IDs to accept.
                            items:
                              pattern: ^[0-9]{12}$
                              type: string
                            maxItems: 256
                            minItems: 1
                            nullable: true
                            type: array
                          certificates:
                            description: The PEM-encoded AWS certificates that verify instance identity documents. They are needed only for regions whose certificates are not built into this version of ztmesh.
                            maxLength: 65536
                            nullable: true
                            type: string
                          regions:
                            description: 'The AWS regions to accept, such as eu-central-1. Default: all regions.'
                            items:
                              type: string
                            maxItems: 64
                            nullable: true
                            type: array
                        required:
                          - accounts
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                    kubernetes:
                      description: Accepts Kubernetes pods. The `user` field does not apply to pods.
                      nullable: true
                      properties:
                        cluster:
                          description: The name of the Kubernetes cluster, as passed to `ztd run --kubernetes`.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        namespace:
                          description: 'The Kubernetes namespace of the pods. Default: the workload''s namespace. To use another Kubernetes namespace, map it to the workload''s namespace in the Mesh''s `podsBelongTo` field.'
                          maxLength: 63
                          nullable: true
                          type: string
                        serviceAccount:
                          description: 'The service account of the pods. Default: the workload''s name.'
                          maxLength: 253
                          nullable: true
                          type: string
                      required:
                        - cluster
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    noJoinTokens:
                      description: If true, instances cannot enroll with a join token.
                      nullable: true
                      type: boolean
                    spire:
                      description: The SPIRE registration entry that identifies the workload.
                      nullable: true
                      properties:
                        parent:
                          description: The entry's parent, which is the SPIFFE ID of a SPIRE agent or a node alias.
                          maxLength: 2048
                          minLength: 1
                          nullable: true
                          type: string
                        selectors:
                          description: SPIRE selectors, such as "unix:user:orders". All selectors must match.
                          items:
                            type: string
                          maxItems: 32
                          minItems: 1
                          nullable: true
                          type: array
                      required:
                        - parent
                        - selectors
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    tokens:
                      description: Accepts machines and jobs that have a JWT from an IdentityProvider. Typical providers are Google Cloud, Azure and CI systems.
                      items:
                        properties:
                          instanceClaim:
                            description: The JWT claim that identifies the machine. If this field is not set, each JWT counts as a separate machine and enrolls one instance.
                            maxLength: 64
                            nullable: true
                            type: string
                          users:
                            description: The JWTs to accept. At least one subject or claim is required. A provider alone is not enough, because providers such as accounts.google.com issue JWTs to anyone, so anyone could enroll.
                            nullable: true
                            properties:
                              acr:
                                description: The JWT's `acr` claim must equal one of these values (OpenID Connect Core, section 2).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              amr:
                                description: The JWT's `amr` claim must contain one of these values (RFC 8176).
                                items:
                                  type: string
                                maxItems: 64
                                nullable: true
                                type: array
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  maxItems: 1024
                                  minItems: 1
                                  nullable: true
                                  type: array
                                description: The required claims, keyed by the claim names that the IdentityProvider declares. A single-valued claim must equal one of the values listed for it. A claim with several values must contain one of the listed values.
                                maxProperties: 16
                                nullable: true
                                type: object
                              maxAge:
                                description: The maximum time since the user authenticated, according to the `auth_time` claim. A JWT without that claim does not match.
                                maxLength: 32
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                  - message: must be from 1s to 8760h
                                    rule: duration(self) >= duration('1s') && duration(self) <= duration('8760h')
                              provider:
                                description: The name of the IdentityProvider that issues the JWT.
                                maxLength: 63
                                minLength: 1
                                nullable: true
                                type: string
                              subjects:
                                description: The user's subject must equal one of these values. The subject is the JWT's `sub` claim (RFC 7519, section 4.1.2), unless the provider has a `subjectClaim`.
                                items:
                                  type: string
                                maxItems: 1024
                                nullable: true
                                type: array
                            required:
                              - provider
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        required:
                          - users
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                    user:
                      description: 'The Unix user that runs the application. If several workloads can run on the same machine, they must have different Unix users, so that attestation can tell them apart. Default: any user.'
                      maxLength: 32
                      nullable: true
                      pattern: ^([a-z_][-a-z0-9_]*)?$
                      type: string
                    x509:
                      description: Accepts machines that already have an X.509 certificate.
                      items:
                        properties:
                          ca:
                            description: The PEM-encoded CA certificates that verify the machines' certificates.
                            maxLength: 65536
                            minLength: 1
                            nullable: true
                            type: string
                          names:
                            description: Patterns for the names that a machine's certificate must contain. At least one pattern must match a DNS name or URI in the certificate. In a pattern, "*" matches any sequence of characters other than "." and "/".
                            items:
                              type: string
                            maxItems: 256
                            minItems: 1
                            nullable: true
                            type: array
                        required:
                          - ca
                          - names
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 64
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                dnsServers:
                  description: The IP addresses of additional DNS servers that the workload may query when `otherDestinations` is "refuse". The workload may always query the resolvers of its host or pod.
                  items:
                    type: string
                  maxItems: 32
                  nullable: true
                  type: array
                externalAuthorizer:
                  description: An external authorization server for all of the workload's HTTP and gRPC ports. The server can deny a request even if a grant allows the request.
                  nullable: true
                  properties:
                    headers:
                      description: The request headers that the authorizer may set or remove. If the authorizer's response changes anything else, the response is rejected.
                      items:
                        type: string
                      maxItems: 4
                      nullable: true
                      type: array
                    maxBodyBytes:
                      description: The maximum size, in bytes, of the request body that is sent to the authorizer. Requests with larger bodies are denied with status 413. The default, 0, sends no body.
                      maximum: 1048576
                      nullable: true
                      type: integer
                    target:
                      description: The authorizer's loopback address and port.
                      maxLength: 64
                      minLength: 1
                      nullable: true
                      type: string
                    timeout:
                      description: 'How long the proxy waits for the authorizer''s response. Default: 200ms.'
                      maxLength: 32
                      nullable: true
                      type: string
                      x-kubernetes-validations:
                        - message: must be from 1ms to 10s
                          rule: duration(self) >= duration('1ms') && duration(self) <= duration('10s')
                  required:
                    - target
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                identity:
                  description: 'The issuer of this workload''s certificates: "ztmesh" or "spire". The value "spire" takes effect only on hosts whose agent is configured with the SPIRE socket. Use this field to migrate workloads one at a time. Default: the Mesh''s `identity`.'
                  enum:
                    - ""
                    - ztmesh
                    - spire
                  nullable: true
                  type: string
                instanceCA:
                  description: If set, each instance creates a CA of its own, and its agent writes trust bundles that contain this CA. New pods get environment variables that point to the bundles. The setting changes no call. Restart the applications before you list a service in `terminateTLS`.
                  nullable: true
                  properties:
                    additionalRoots:
                      description: PEM-encoded CA certificates that the bundles contain in addition to the instance's CA and the system's roots. List the private CAs that the application trusts today.
                      maxLength: 65536
                      nullable: true
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                intercept:
                  description: 'Selects which outbound calls the agent redirects through Envoy: "off" for none, "mesh" for calls to services, or "all" for all TCP connections. The setting applies only on hosts that are set up for interception. Such a host always redirects inbound connections to the workload''s ports through Envoy, even if the value is "off". Default: mesh.'
                  enum:
                    - ""
                    - "off"
                    - mesh
                    - all
                  nullable: true
                  type: string
                oauth2ProxyHeaders:
                  description: 'Passes the verified user to the application in the headers of oauth2-proxy. The value is the prefix of the header names: "x-forwarded" for X-Forwarded-User, -Email, -Preferred-Username and -Groups, or "x-auth-request" for X-Auth-Request-User and so on. With either value, the workload''s proxies remove both sets of headers from every incoming request. The groups header requires `forward.groupsClaim` in the IdentityProvider.'
                  enum:
                    - ""
                    - x-forwarded
                    - x-auth-request
                  nullable: true
                  type: string
                oauth2ProxyProvider:
                  description: The name of the IdentityProvider whose users appear in the headers of oauth2-proxy. The users of other providers arrive without these headers, because they could have the same names. Required with `oauth2ProxyHeaders`.
                  maxLength: 63
                  nullable: true
                  type: string
                otherDestinations:
                  description: 'How to handle calls to destinations other than services. The value "pass" forwards the calls, and "refuse" denies them. The setting applies only if `intercept` is "all". Default: pass.'
                  enum:
                    - ""
                    - pass
                    - refuse
                  nullable: true
                  type: string
                otherUDP:
                  description: 'How to handle UDP packets other than DNS queries when `otherDestinations` is "refuse": "pass" or "refuse". Default: refuse, or pass if the cluster was created by a version that lacked this field.'
                  enum:
                    - ""
                    - pass
                    - refuse
                  nullable: true
                  type: string
                serves:
                  description: The ports that the workload serves. Port names and numbers must be unique within the workload.
                  items:
                    properties:
                      affinity:
                        description: Sends all calls of a session to the same instance. By default, each request or TCP connection may go to any instance.
                        nullable: true
                        properties:
                          caller:
                            description: If true, all calls from one instance of a caller belong to the same session. TCP ports support only this kind of affinity.
                            nullable: true
                            type: boolean
                          cookie:
                            description: The name of a cookie that identifies the session, such as the application's own session cookie. The caller's proxy never changes this cookie. It records the instance in a separate cookie, whose name starts with "ztmesh-".
                            maxLength: 128
                            nullable: true
                            type: string
                          header:
                            description: The name of a request header that identifies the session.
                            maxLength: 128
                            nullable: true
                            type: string
                          opaque:
                            description: If true, the proxy's cookie holds an opaque value instead of the instance's address. A new instance then takes over its share of the existing sessions. The field requires `cookie`.
                            nullable: true
                            type: boolean
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      allowEncodedPaths:
                        description: This field has no effect, because all ports accept percent-encoded paths. See `encodedSlashes`.
                        nullable: true
                        type: boolean
                      authorizeOnce:
                        description: If true, the port is not `continuous`, even if the Mesh or the workload's Segment is. The field does not apply to TCP.
                        nullable: true
                        type: boolean
                      continuous:
                        description: If true, the instance's agent authorizes open requests, responses, WebSockets and gRPC calls again whenever the policy changes, and ends them when they lose their authorization. By default, a request is authorized only when it starts, unless the Mesh or the workload's Segment sets `continuous`. The field does not apply to TCP.
                        nullable: true
                        type: boolean
                      encodedSlashes:
                        description: 'How to handle request paths that contain "%2F" or "%5C". The value "refuse" denies these requests, and "allow" accepts them. With "allow", a grant that sets `paths` must match both the original and the decoded path. Default: refuse, except for requests through a gateway where nothing depends on the path.'
                        enum:
                          - ""
                          - refuse
                          - allow
                        nullable: true
                        type: string
                      grpc:
                        description: If true, a port with the protocol "http" also serves gRPC. The proxy then uses HTTP/2 for gRPC calls, and HTTP/1.1 for all other requests.
                        nullable: true
                        type: boolean
                      healthPath:
                        description: A path on which the application returns status 200 while it is ready. The instance's own proxy checks the path every two seconds. While the check fails, peers call other instances. By default, an instance is ready whenever its proxy is ready.
                        maxLength: 1024
                        nullable: true
                        type: string
                      hosts:
                        description: The Host headers that the port accepts in addition to the names of its services. An entry is a DNS name, a name that starts with "*." and matches all subdomains, an IP address such as "10.0.0.7" or "[fd00::7]", or "*.*.*.*" for every IP address. By default, the port accepts any Host header, or only the names of its services if the Mesh's `routing` is "name". The field does not apply to TCP.
                        items:
                          type: string
                        maxItems: 256
                        nullable: true
                        type: array
                      idleTimeout:
                        description: 'How long a request, upgraded connection or TCP connection may be idle in both directions before it is closed. Default: 24h, or 168h for TCP.'
                        maxLength: 32
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                          - message: must be from 1s to 168h
                            rule: duration(self) >= duration('1s') && duration(self) <= duration('168h')
                      maxConnections:
                        description: 'The maximum number of concurrent requests, upgraded connections or TCP connections to each instance. Above the limit, callers receive status 503, or their TCP connections are closed. Default: 50000.'
                        maximum: 1000000
                        nullable: true
                        type: integer
                      name:
                        description: The port's name. Grants use it to select a port when a service has several ports.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      perConnection:
                        description: If true, each client connection gets its own connection to the application, as NTLM and Negotiate require. Every request is still authorized, but calls are balanced per connection and are not retried. The field does not apply to TCP.
                        nullable: true
                        type: boolean
                      port:
                        description: The port number that peers dial.
                        maximum: 65535
                        minimum: 1
                        nullable: true
                        type: integer
                      protocol:
                        description: The application's protocol. "http" means HTTP/1.1.
                        enum:
                          - http
                          - http2
                          - grpc
                          - tcp
                        nullable: true
                        type: string
                      serverFirst:
                        description: Set to true for a TCP protocol in which the server sends data first, such as SMTP, MySQL or SSH. The proxy then authorizes callers during the TLS handshake, by identity alone. Grants to this port therefore cannot set `when`, and can set `until` only together with `learn`, unless they admit users through a gateway.
                        nullable: true
                        type: boolean
                      target:
                        description: 'The address on which the application listens: "127.0.0.1:<port>" or "[::1]:<port>". Default: the same port number on 127.0.0.1, or, with interception and routing by address, on the address where the application listens.'
                        maxLength: 64
                        nullable: true
                        type: string
                      timeout:
                        description: 'The maximum time from the end of a request to the last byte of its response. When the timeout expires, the caller receives status 504. If the response has already started, it is aborted instead. The timeout does not apply to upgraded connections or TCP. Default: no limit.'
                        maxLength: 32
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                          - message: must be from 1ms to 168h
                            rule: duration(self) >= duration('1ms') && duration(self) <= duration('168h')
                      upgrades:
                        description: The protocol upgrades that the application accepts. Only "websocket" is supported, and only with the protocol "http". To use an upgrade, a caller also needs a grant that lists the upgrade in `to.upgrades`.
                        items:
                          type: string
                        maxItems: 1
                        nullable: true
                        type: array
                    required:
                      - name
                      - port
                      - protocol
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 32
                  nullable: true
                  type: array
                tcpCalls:
                  description: The TCP services that the workload calls. Each service gets its own local port.
                  items:
                    properties:
                      localPort:
                        description: The port on the proxy's egress address that the application connects to.
                        maximum: 65535
                        minimum: 1
                        nullable: true
                        type: integer
                      service:
                        description: The service to call, as name or namespace/name. If the service has several TCP ports, append the port name, as in name:port-name.
                        maxLength: 255
                        minLength: 1
                        nullable: true
                        type: string
                    required:
                      - service
                      - localPort
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  maxItems: 64
                  nullable: true
                  type: array
                terminateTLS:
                  description: The external HTTP services for which the proxy terminates the application's TLS, each written as name or namespace/name. The proxy then authorizes each request and adds the service's credential, as it does for http:// calls. Requires `instanceCA`.
                  items:
                    type: string
                  maxItems: 256
                  nullable: true
                  type: array
                udpDestinations:
                  description: The destinations to which the workload may send UDP packets although other UDP traffic is refused. Each entry is an IP address or a CIDR range, followed by a port, as in "10.0.0.5:123", "10.2.0.0/16:8125" or "[fd00::/8]:514".
                  items:
                    type: string
                  maxItems: 64
                  nullable: true
                  type: array
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              default:
                observedGeneration: -1
              properties:
                conditions:
                  description: The Accepted, Enforced, Ready, and Stalled conditions of this document.
                  items:
                    properties:
                      lastTransitionTime:
                        format: date-time
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        type: integer
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                observedGeneration:
                  default: -1
                  description: The generation that the servers last accepted or rejected, or -1.
                  type: integer
                proxies:
                  description: How many of the affected proxies enforce this revision.
                  type: string
                revision:
                  description: The mesh revision that last changed this document.
                  type: integer
              type: object
          required:
            - spec
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
