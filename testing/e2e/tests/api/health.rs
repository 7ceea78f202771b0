//! Compares the HTTP health endpoints and the host and CORS checks with Go etcd 3.7. Requires
//! `OXETCD_REFERENCE`.

mod checks {
    use oxetcd_e2e::differential_tests;
    use oxetcd_e2e::script::health;

    differential_tests! {
        flags: &[];
        health_live_and_ready => health::run,
    }
}

mod access {
    use oxetcd_e2e::differential_tests;
    use oxetcd_e2e::script::health;

    differential_tests! {
        flags: &["--host-whitelist=good.example", "--cors=http://good.example:8000"];
        hosts_and_origins => health::access,
    }

    differential_tests! {
        flags: &["--enable-grpc-gateway=false"];
        without_the_gateway => health::run_without_gateway,
    }
}
