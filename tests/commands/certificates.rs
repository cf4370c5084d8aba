//! `plimsoll cert`, and the certificates as `doctor` and the nodes read them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use plimsoll::config::RoleConfig;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Config;

use crate::support::has_program;
use crate::{NODE_1, configured, output_texts, run, run_expecting, run_failing, small};

/// The configuration of a node that does not run, with the section that `plimsoll cert` has printed.
struct Secured {
    _cluster: Cluster,
    config: String,
    directory: PathBuf,
}

impl Secured {
    fn new(name: &str) -> Secured {
        let cluster = configured(name, &ClusterOptions { sealed: false, ..small(1) });
        let config = cluster.config_path(NODE_1).display().to_string();
        let directory = cluster.directory().join("a \"directory\"");
        let secured = Secured { _cluster: cluster, config, directory };
        secured.append(&run_expecting(0, &secured.cert(&[])));
        secured
    }

    fn cert<'a>(&'a self, flags: &[&'a str]) -> Vec<&'a str> {
        [&["cert", self.directory.to_str().unwrap(), "--config", &self.config], flags].concat()
    }

    fn append(&self, text: &str) {
        fs::write(&self.config, fs::read_to_string(&self.config).unwrap() + text).unwrap();
    }

    fn load(&self) -> Config {
        Config::load(self.config.as_ref()).unwrap()
    }

    fn check(&self) -> Result<(), String> {
        self.load().security.credentials().unwrap().check().map_err(|error| error.to_string())
    }

    fn read(&self, file: &str) -> Vec<u8> {
        fs::read(self.directory.join(file)).unwrap()
    }

    fn write(&self, file: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.directory.join(file), bytes).unwrap();
    }

    fn openssl(&self, arguments: &str) {
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "openssl {arguments}: {:?}", output_texts(&output));
    }
}

#[test]
fn cert_renews_what_expires_or_cannot_connect() {
    if !has_program("openssl") {
        return;
    }
    let node = Secured::new("renewal");
    let (key, sound) = (node.read("node1.key"), node.read("node1.pem"));
    let renew = |flags| output_texts(&run(&node.cert(flags))).1;
    assert_eq!((renew(&[]), node.read("node1.pem")), (String::new(), sound.clone()));
    assert!(renew(&["--renew"]).contains("node1.pem, because that was requested"));
    assert_eq!(node.read("node1.pem.old"), sound);

    node.openssl("req -x509 -key node1.key -subj /CN=short -CA ca.pem -CAkey ca.key -days 1 -out short.pem");
    node.write("node1.pem", node.read("short.pem"));
    assert!(renew(&[]).contains("less than 30 days"));
    node.openssl("x509 -in node1.pem -checkend 31536000");

    // Another authority, with a key that is not PKCS#8.
    node.openssl("ecparam -name prime256v1 -genkey -noout -out ca.key");
    assert!(run_failing(&node.cert(&["--renew"])).contains("does not accept what ca.key signs"));
    node.openssl("req -x509 -key ca.key -subj /CN=Other -days 90 -out ca.pem");
    assert!(node.check().unwrap_err().contains("not signed by a configured authority"));
    assert!(renew(&[]).contains("could not connect"));
    assert_eq!((node.check(), node.read("node1.key")), (Ok(()), key));

    node.openssl("req -x509 -key ca.key -subj /CN=Other -days 3 -out ca.pem");
    run_expecting(1, &node.cert(&[]));
}

#[test]
fn cert_serves_a_client_or_refuses_it() {
    let node = Secured::new("clients");
    for name in ["../outside", "ca", "node1", "two\nlines", ""] {
        assert!(run_failing(&node.cert(&["--client", name])).contains(&format!("the name {name:?}")));
    }
    for _ in 0..2 {
        node.append(&run_expecting(0, &node.cert(&["--client", "app \"blue\""])));
    }
    let config = node.load();
    assert_eq!(config.security.roles[&format!("app \"blue\".{}", config.cluster)], RoleConfig::Writer);

    let other = node.directory.join("other").display().to_string();
    let from_other = ["cert", &other, "--config", &node.config, "--client", "app"];
    assert!(run_failing(&from_other).contains("the nodes would reject the client"));
    run_expecting(0, &from_other[..4]);
    assert!(run_failing(&from_other).contains("the nodes would reject the client"));
}

#[test]
fn doctor_fails_for_a_certificate_that_no_peer_accepts() {
    let node = Secured::new("unusable");
    let doctor = ["doctor", "--config", &node.config];
    assert!(!run_expecting(0, &doctor).contains("RDMA library"), "the configuration does not use RDMA");
    let sound = node.read("node1.pem");
    let other = Secured::new("unusable-other");
    node.write("node1.pem", other.read("node1.pem"));
    assert!(run_expecting(1, &doctor).contains("belongs to another key"));
    node.write("node1.pem", sound);
    let text = fs::read_to_string(&node.config).unwrap();
    fs::write(&node.config, text.replace("\"node1.local", "\"node9.local")).unwrap();
    assert!(run_expecting(1, &doctor).contains("lacks the role `node`"));
    node.write("ca.pem", other.read("ca.pem"));
    assert!(run_expecting(1, &doctor).contains("not signed by a configured authority"));
}

#[test]
fn files_as_people_save_them_are_read_or_explained() {
    if !has_program("openssl") {
        return;
    }
    let node = Secured::new("saved");
    node.openssl("x509 -in node1.pem -outform der -out pem.der");
    node.openssl("pkey -in node1.key -outform der -out key.der");
    node.openssl("pkey -in node1.key -aes256 -passout pass:four -out key.encrypted");
    node.openssl("ecparam -name secp521r1 -genkey -noout -out key.p521");
    let (pem, key) = (node.read("node1.pem"), node.read("node1.key"));
    let windows = format!("\u{feff}{}", String::from_utf8_lossy(&pem).replace('\n', "\r\n  "));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (file, bytes, problem) in [
        ("node1.pem", windows.into_bytes(), None),
        ("node1.pem", utf16, None),
        ("node1.pem", node.read("pem.der"), None),
        ("node1.key", node.read("key.der"), None),
        ("node1.key", node.read("key.encrypted"), Some("node1.key: is encrypted with a passphrase")),
        ("node1.key", node.read("key.p521"), Some("node1.key: is damaged, or is a key of another type")),
        ("node1.key", pem.clone(), Some("holds a certificate, and no private key")),
        ("node1.pem", key.clone(), Some("holds a private key, and no certificate")),
        ("node1.pem", pem[..200].to_vec(), Some("without its line `-----END`")),
    ] {
        node.write(file, bytes);
        match (node.check(), problem) {
            (Ok(()), None) => {}
            (Err(error), Some(problem)) if error.contains(problem) => {}
            (found, expected) => panic!("{file}: {found:?} instead of {expected:?}"),
        }
        node.write("node1.pem", &pem);
        node.write("node1.key", &key);
    }
}

#[test]
fn strict_clients_accept_the_certificates_of_two_authorities_at_once() {
    if !has_program("openssl") {
        return;
    }
    let node = Secured::new("strict");
    run_expecting(0, &["cert", node.directory.join("new").to_str().unwrap(), "--config", &node.config]);
    run_expecting(0, &node.cert(&["--revoke", "client"]));
    node.write("both.pem", [node.read("ca.pem"), node.read("new/ca.pem")].concat());
    node.openssl("verify -x509_strict -purpose sslserver -CAfile both.pem node1.pem new/node1.pem");
    node.openssl("verify -x509_strict -purpose sslclient -CAfile both.pem client.pem new/client.pem");
    node.openssl("verify -x509_strict -crl_check -CAfile ca.pem client.pem");
}

#[test]
fn renewal_keeps_the_names_after_a_restore_and_a_withdrawal_covers_every_earlier_certificate() {
    let node = Secured::new("names");
    let name = node.load().cluster;
    let text = fs::read_to_string(&node.config).unwrap();
    fs::write(&node.config, text.replace(&format!("cluster = \"{name}\""), "cluster = \"restored\"")).unwrap();
    let (first, key) = (node.read("node1.pem"), node.read("node1.key"));
    for _ in 0..2 {
        assert!(!run_expecting(0, &node.cert(&["--renew"])).contains("restored"));
    }
    assert_eq!(node.read("node1.key"), key);
    run_expecting(0, &node.cert(&["--new-key"]));
    assert_eq!(node.read("node1.key.old"), key);
    assert_ne!(node.read("node1.key"), key);
    run_expecting(0, &["doctor", "--config", &node.config]);

    assert!(run_failing(&node.cert(&["--revoke", "nobody"])).contains("does not exist"));
    run_expecting(0, &node.cert(&["--revoke", "node1"]));
    run_expecting(0, &node.cert(&["--revoke", "client"]));
    run_expecting(0, &["doctor", "--config", &node.config]);
    node.write("node1.pem", first);
    node.write("node1.key", &key);
    assert!(node.check().unwrap_err().contains("was withdrawn"));
    run_expecting(0, &node.cert(&[]));
    assert_ne!(node.read("node1.key"), key, "a leaked key has got a new certificate");
}

#[test]
fn doctor_counts_an_intermediate_and_the_rights_of_the_nodes_user() {
    let is_root = rustix::process::geteuid().is_root().then_some(()).ok_or("another user");
    if !has_program("openssl") || crate::support::require("root", is_root).is_none() {
        return;
    }
    let node = Secured::new("chain");
    let printed = run_expecting(1, &["doctor", "--config", &node.config, "--user", "nobody"]);
    assert!(printed.contains("the user nobody cannot read") && printed.contains("node1.key"), "{printed}");
    assert!(printed.contains(&format!("{};", node.load().data_dir.display())), "{printed}");

    let name = node.load().cluster;
    let new = "req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    let authority = "-addext basicConstraints=critical,CA:TRUE";
    node.openssl(&format!("{new} -subj /CN=root -days 900 -keyout ca.key -out ca.pem {authority}"));
    node.openssl(&format!(
        "{new} -subj /CN=mid -days 5 -keyout mid.key -out mid.pem -CA ca.pem -CAkey ca.key {authority}"
    ));
    let names = format!("-subj /CN=node1.{name} -addext subjectAltName=DNS:plimsoll-node.{name}");
    node.openssl(&format!("{new} {names} -days 400 -keyout node1.key -out node1.pem -CA mid.pem -CAkey mid.key"));
    node.write("node1.pem", [node.read("node1.pem"), node.read("mid.pem")].concat());
    assert!(run_expecting(0, &["doctor", "--config", &node.config]).contains("valid for 4 more days"));
}
