//! Certificates that expire soon or cannot work, as the node and kvctl report them.

use super::*;
use crate::cluster::{Kvd, certificates::write_identity, http, small_config};
use rcgen::{BasicConstraints, ExtendedKeyUsagePurpose, IsCa};

/// Made for this test by `openssl genpkey`, because ring cannot. No certificate was issued for it.
const P521_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIHuAgEAMBAGByqGSM49AgEGBSuBBAAjBIHWMIHTAgEBBEIAmZzknUvklZRVA8q+
xsYKv7J5ukbWJGLYuTFjsWwrk+GVC1lyCB64wXDuvav2zmafugjjyV+oeZV/Wp92
bhdbi+OhgYkDgYYABAFam+VEivMGAhpDYOKGBKnnBCyDbVCrW1o2p0Xjp5ovGeol
xgFwAe24g8cuUaZB452U8WxOKVB6t2TucyDGkv1AjgCHU4/P4W4KAWRREQJb5VT0
so0QEJ7AuYlUo1lNh9rWQAGxU1B47Yb6RyeNC3cKeN5maqRrG7xlPxyWOanBYhJq
AQ==
-----END PRIVATE KEY-----
";

async fn until_logged(node: &Kvd, text: &str) {
    wait_until(text, || async { (node.log_count(text) > 0).then_some(()) }).await;
}

async fn until_metric(node: &Kvd, line: &str) {
    wait_until(line, || async { http(node.ports.admin, "/metrics")?.1.contains(line).then_some(()) }).await;
}

/// A node that uses `node.pem`, `node.key` and `ca.pem` of the home, and the context `c` for it. It is not started.
fn node_in(home: &Home, ca: &TestCa) -> Kvd {
    let node = Kvd::new(1, &home.path("node"));
    node.configure(&format!("{}{}", small_config(), ca.tls_config(home.root.path())));
    home.ok(&format!("context set c -e {} --cacert ca.pem", node.address()));
    home.ok("context use c");
    node
}

fn in_days(days: i64) -> time::OffsetDateTime {
    time::OffsetDateTime::now_utc() + time::Duration::days(days) + time::Duration::hours(1)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_node_ca_and_client_warn_before_they_expire() {
    let home = Home::new();
    let ca = TestCa::with(|params| params.not_after = in_days(20));
    let mut node = node_in(&home, &ca);
    let at = home.root.path();
    write_identity(at, "node", &ca.issue_with("node", &["127.0.0.1"], |params| params.not_after = in_days(10)));
    let unused = TestCa::with(|params| params.not_after = in_days(-9));
    home.write("ca.pem", &(unused.pem() + &ca.pem()));
    write_identity(at, "app", &ca.issue_with("app", &[], |params| params.not_after = in_days(5)));
    node.start();
    node.ready().await;
    let status = "auth status -q --cert app.pem --key-file app.key";
    let warnings = home.ok(status).err;
    assert!(warnings.contains("app.pem expires in 5 days"), "{warnings}");
    assert!(warnings.contains("ca.pem expires in 20 days"), "{warnings}");
    for text in ["node.pem expires in 10 days", "ca.pem expires in 20 days", "user \"app\" expires in 5 days"] {
        until_logged(&node, text).await;
    }
    until_metric(&node, "kv_server_certificate_expiry_timestamp_seconds{port=\"client_ca\"}").await;
    until_metric(&node, "kv_server_expiring_client_certificates 1").await;
    let findings = home.ok("doctor --cert app.pem --key-file app.key -o json").json();
    let findings = findings["findings"].as_array().unwrap();
    assert!(findings.iter().filter(|finding| finding["check"] == "certificate").count() >= 4, "{findings:?}");

    write_identity(at, "app", &ca.issue("app", &[]));
    assert!(!home.ok(status).err.contains("app.pem"));
    until_metric(&node, "kv_server_expiring_client_certificates 0").await;
    assert_eq!(node.log_count("node.pem expires"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_that_cannot_work_is_explained_at_the_start_on_reload_and_by_kvctl() {
    let home = Home::new();
    let ca = TestCa::new();
    let mut node = node_in(&home, &ca);
    let at = home.root.path();
    let good = ca.issue("node", &["127.0.0.1"]);
    let as_ca =
        ca.issue_with("node", &["127.0.0.1"], |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
    let only_for =
        |usage| ca.issue_with("node", &["127.0.0.1"], move |params| params.extended_key_usages = vec![usage]);
    let p521 = (good.0.clone(), P521_KEY.to_owned());

    write_identity(at, "node", &p521);
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("P-521, which is not supported"), "{}", node.exit_message());
    // Lenient clients accept this one, so the node starts.
    write_identity(at, "node", &as_ca);
    node.start();
    node.ready().await;
    until_logged(&node, "will reject tls.cert_file: the certificate is marked as a CA (CA:TRUE)").await;
    home.fails("get k", 8, "the node's certificate is marked as a CA (CA:TRUE)");

    write_identity(at, "node", &TestCa::new().issue("node", &["elsewhere.example"]));
    until_logged(&node, "is not issued by a CA of tls.ca_file").await;
    until_logged(&node, "(it names elsewhere.example)").await;
    write_identity(at, "node", &good);
    wait_until("the good certificate", || async { (home.run("auth status").code == 0).then_some(()) }).await;
    write_identity(at, "node", &only_for(ExtendedKeyUsagePurpose::ClientAuth));
    until_logged(&node, "node.pem: the certificate is not for server authentication").await;
    until_metric(&node, "kv_server_credentials_reload_failed 1").await;
    home.ok("auth status");

    for (identity, code, cause) in [
        (as_ca, 8, "client certificate, which is marked as a CA (CA:TRUE)"),
        (only_for(ExtendedKeyUsagePurpose::ServerAuth), 8, "which is not for client authentication"),
        (ca.issue_expired("app"), 8, "which has expired"),
        (ca.issue_for_years("app", &[], 2200, 2201), 8, "which is not yet valid"),
        (TestCa::new().issue("app", &[]), 8, "as signed by an unknown CA"),
        (p521, 2, "P-521, which is not supported"),
    ] {
        write_identity(at, "app", &identity);
        home.fails("get k --cert app.pem --key-file app.key", code, cause);
    }
}

#[test]
fn renewal_replaces_a_users_certificate_and_keeps_the_old_one() {
    let home = Home::new();
    home.ok("cert init pki --hosts a");
    let old = home.read("pki/admin.pem");
    home.fails("cert issue admin --dir pki", 2, "--renew");
    home.fails("cert issue ca --dir pki --renew", 2, "is a CA");
    home.ok("cert issue admin --dir pki --renew");
    assert_ne!(home.read("pki/admin.pem"), old);
    assert_eq!(home.read("pki/admin.pem.1"), old);
}

#[test]
fn every_node_certificate_names_the_balancer() {
    let home = Home::new();
    home.fails("cert init pki --hosts a --balancer kv.example:6379", 2, "--balancer");
    home.ok("cert init pki --hosts a,b --balancer kv.example,db.example");
    home.ok("cert issue c --dir pki --hosts c");
    home.ok("cert issue alice --dir pki");
    let names = |file: &str| {
        let der = CertificateDer::from_pem_slice(home.read(file).as_bytes()).unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
        let mut names = Vec::new();
        if let Some(extension) = certificate.subject_alternative_name().unwrap() {
            for name in &extension.value.general_names {
                let x509_parser::extensions::GeneralName::DNSName(name) = name else { panic!("{name:?}") };
                names.push((*name).to_owned());
            }
        }
        names
    };
    for node in ["a", "b", "c"] {
        assert_eq!(names(&format!("pki/{node}/node.pem")), [node, "kv.example", "db.example"]);
    }
    assert!(names("pki/alice.pem").is_empty());
}
