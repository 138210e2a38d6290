apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: client}
spec: {hosts: [id.example], loginClient: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: corp}
spec: {hosts: ["*.corp.example"], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: bucket}
spec: {hosts: [s3.cloud.example], aws: {service: s3, region: eu-central-1}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: crm}
spec: {hosts: [api.crm.example], oauth: {tokenURL: 'https://api.crm.example/token', clientID: shop, ca: "-----BEGIN CERTIFICATE-----\nMIIBpjCCAUygAwIBAgIUQLtQRgmxGt4LCJMuOMsT49APQ5owCgYIKoZIzj0EAwIw\nMTEvMC0GA1UEAxMmVGVzdCB3ZWIgQ0EgVktKQlpTWDJIUVM1RlBYSFdRQTJHWTM0\nWEwwHhcNMjcwMTA0MTAzNTA2WhcNMjcwNDA0MTEzNTA2WjAxMS8wLQYDVQQDEyZU\nZXN0IHdlYiBDQSBWS0pCWlNYMkhRUzVGUFhIV1FBMkdZMzRYTDBZMBMGByqGSM49\nAgEGCCqGSM49AwEHA0IABAi4HzfahitQejQH3xImLzgohCFxevJUEKOiXnhALs+4\nRCH0jVbGPVUPeQ+FPBG/LrdxE4GZKKJB50RCBvA5JMOjQjBAMA4GA1UdDwEB/wQE\nAwICBDAPBgNVHRMBAf8EBTADAQH/MB0GA1UdDgQWBBR/EX0SOrC/FCZxaj/8SqFA\nfdQBXTAKBggqhkjOPQQDAgNIADBFAiAMTdM/LPhgr/78Yu3qjAKP3F3saAMf293e\nDURjlI8NYgIhAKIxL/Nh4AT57AP7+mMt1h/hXHBl9Oh8duKTgnEhelDJ\n-----END CERTIFICATE-----\n"}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: erased}
spec: {hosts: [api.old.example], header: {name: x-key}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: pay}
spec: {hosts: [api.pay.example], header: {name: authorization, prefix: "Bearer "}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec: {listeners: [{host: "*.corp.example", namespaces: [shop], certificate: corp}, {host: "*.shop.example", namespaces: [shop], acme: true}],
  acme: {directory: 'https://acme.example/dir', email: ops@corp.example, ca: "-----BEGIN CERTIFICATE-----\nMIIBpjCCAUygAwIBAgIUQLtQRgmxGt4LCJMuOMsT49APQ5owCgYIKoZIzj0EAwIw\nMTEvMC0GA1UEAxMmVGVzdCB3ZWIgQ0EgVktKQlpTWDJIUVM1RlBYSFdRQTJHWTM0\nWEwwHhcNMjcwMTA0MTAzNTA2WhcNMjcwNDA0MTEzNTA2WjAxMS8wLQYDVQQDEyZU\nZXN0IHdlYiBDQSBWS0pCWlNYMkhRUzVGUFhIV1FBMkdZMzRYTDBZMBMGByqGSM49\nAgEGCCqGSM49AwEHA0IABAi4HzfahitQejQH3xImLzgohCFxevJUEKOiXnhALs+4\nRCH0jVbGPVUPeQ+FPBG/LrdxE4GZKKJB50RCBvA5JMOjQjBAMA4GA1UdDwEB/wQE\nAwICBDAPBgNVHRMBAf8EBTADAQH/MB0GA1UdDgQWBBR/EX0SOrC/FCZxaj/8SqFA\nfdQBXTAKBggqhkjOPQQDAgNIADBFAiAMTdM/LPhgr/78Yu3qjAKP3F3saAMf293e\nDURjlI8NYgIhAKIxL/Nh4AT57AP7+mMt1h/hXHBl9Oh8duKTgnEhelDJ\n-----END CERTIFICATE-----\n"}, login: {provider: corp, host: login.corp.example, client: edge, credential: client, maxUnchecked: 1h}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeRoute
metadata: {namespace: shop, name: web}
spec: {gateways: [edge/public], hosts: [web.corp.example, www.shop.example, broken.shop.example], rules: [{to: [{service: web}]}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: corp}
spec: {finding: reserved-address, peers: [127.0.0.0/8], owner: ops, reason: test, until: 2099-01-01T00:00:00Z, subject: mesh/corp}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: public}
spec: {finding: reserved-address, peers: [127.0.0.0/8], owner: ops, reason: test, until: 2099-01-01T00:00:00Z, subject: edge/public}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: ledger}
spec: {finding: plaintext-egress, subject: ledger, owner: ops, reason: test, until: 2099-01-01T00:00:00Z}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: dba}
spec: {from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [web], ports: [db]}, onRequest: {approvers: {provider: corp, claims: {groups: [sre]}}, maxDuration: 4h}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: orders-pays}
spec: {from: {workloads: [orders]}, to: {services: [pay, ledger]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: reports}
spec: {from: {workloads: [reports]}, to: {services: [orders], ports: [http, db]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: staff}
spec: {from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [web], ports: [http], methods: [GET]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: 'https://id.example', audiences: [api], jwks: {uri: "https://id.example/jwks", ca: "-----BEGIN CERTIFICATE-----\nMIIBpjCCAUygAwIBAgIUQLtQRgmxGt4LCJMuOMsT49APQ5owCgYIKoZIzj0EAwIw\nMTEvMC0GA1UEAxMmVGVzdCB3ZWIgQ0EgVktKQlpTWDJIUVM1RlBYSFdRQTJHWTM0\nWEwwHhcNMjcwMTA0MTAzNTA2WhcNMjcwNDA0MTEzNTA2WjAxMS8wLQYDVQQDEyZU\nZXN0IHdlYiBDQSBWS0pCWlNYMkhRUzVGUFhIV1FBMkdZMzRYTDBZMBMGByqGSM49\nAgEGCCqGSM49AwEHA0IABAi4HzfahitQejQH3xImLzgohCFxevJUEKOiXnhALs+4\nRCH0jVbGPVUPeQ+FPBG/LrdxE4GZKKJB50RCBvA5JMOjQjBAMA4GA1UdDwEB/wQE\nAwICBDAPBgNVHRMBAf8EBTADAQH/MB0GA1UdDgQWBBR/EX0SOrC/FCZxaj/8SqFA\nfdQBXTAKBggqhkjOPQQDAgNIADBFAiAMTdM/LPhgr/78Yu3qjAKP3F3saAMf293e\nDURjlI8NYgIhAKIxL/Nh4AT57AP7+mMt1h/hXHBl9Oh8duKTgnEhelDJ\n-----END CERTIFICATE-----\n"}, claims: [{name: groups, kind: list}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, decisions: {samplePercent: 100}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: ledger}
spec: {external: {hosts: [db.pay.example], port: 5432, protocol: tcp, tls: {disabled: true}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: pay}
spec: {external: {hosts: [api.pay.example], port: 443, credential: pay, tls: {ca: "-----BEGIN CERTIFICATE-----\nMIIBpjCCAUygAwIBAgIUQLtQRgmxGt4LCJMuOMsT49APQ5owCgYIKoZIzj0EAwIw\nMTEvMC0GA1UEAxMmVGVzdCB3ZWIgQ0EgVktKQlpTWDJIUVM1RlBYSFdRQTJHWTM0\nWEwwHhcNMjcwMTA0MTAzNTA2WhcNMjcwNDA0MTEzNTA2WjAxMS8wLQYDVQQDEyZU\nZXN0IHdlYiBDQSBWS0pCWlNYMkhRUzVGUFhIV1FBMkdZMzRYTDBZMBMGByqGSM49\nAgEGCCqGSM49AwEHA0IABAi4HzfahitQejQH3xImLzgohCFxevJUEKOiXnhALs+4\nRCH0jVbGPVUPeQ+FPBG/LrdxE4GZKKJB50RCBvA5JMOjQjBAMA4GA1UdDwEB/wQE\nAwICBDAPBgNVHRMBAf8EBTADAQH/MB0GA1UdDgQWBBR/EX0SOrC/FCZxaj/8SqFA\nfdQBXTAKBggqhkjOPQQDAgNIADBFAiAMTdM/LPhgr/78Yu3qjAKP3F3saAMf293e\nDURjlI8NYgIhAKIxL/Nh4AT57AP7+mMt1h/hXHBl9Oh8duKTgnEhelDJ\n-----END CERTIFICATE-----\n"}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: ServiceRoute
metadata: {namespace: shop, name: orders}
spec: {service: orders, rules: [{to: [{service: orders, weight: 90}, {service: orders, subset: canary, weight: 10}], timeout: 5s}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: batch}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8081, protocol: http}, {name: db, port: 5433, protocol: tcp, target: '127.0.0.1:9000'}], intercept: all, instanceCA: {}, terminateTLS: [pay]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: reports}
spec: {tcpCalls: [{service: 'orders:db', localPort: 15433}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {serves: [{name: http, port: 8080, protocol: http, target: '127.0.0.1:9000'}, {name: db, port: 5432, protocol: tcp, target: '127.0.0.1:9000'}]}
