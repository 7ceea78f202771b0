limits:
  - name: tenants
    each-child-of: /tenants/
    except: [system]
    bytes: 100MiB
    keys: 50000
    mode: enforce
  - name: all-tenants
    prefix: /tenants/
    bytes: 1GB
    mode: observe
  - name: clients
    user: "*"
    except: [root]
    requests-per-second: 500
    write-bytes-per-second: 1MiB
    watchers: 1000
    leases: 2000
  - name: billing
    certificate: spiffe://example.org/ns/billing
    watchers: 10
