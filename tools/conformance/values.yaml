# The chart's values for the conformance suite.
trustDomain: conformance.example
owns: ["gateway-conformance-*"]
image: {registry: test.local, tag: test}
servers: {replicas: 1}
gatewayAPI: {enabled: true, replicas: 1, drainSeconds: 1, service: {type: ClusterIP}}
