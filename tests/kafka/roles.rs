//! The consumer groups that a role may use.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use plimsoll::config::RoleConfig;
use plimsoll::node::authority::Authority;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::harness::*;

const NODE: NodeId = NodeId(1);
const NO_MEMBER: (&str, i32) = ("", -1);
const REFUSED: Result<(), ResponseError> = Err(ResponseError::GroupAuthorizationFailed);

fn copy_frame(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    from.read_exact(&mut frame)?;
    to.write_all(&[&length, &frame[..]].concat())
}

/// Connects through a thread that speaks TLS with a new certificate.
#[allow(deprecated, reason = "rustls prefers providers with post-quantum key exchange, which `ring` lacks")]
fn connect_as(cluster: &Cluster, authority: &Authority, holder: &str) -> Connection {
    let files = authority.issue_for_client(holder).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.authorities[0]).unwrap()).unwrap();
    let chain = vec![CertificateDer::from_pem_file(&files.certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&files.key).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = builder.with_client_auth_cert(chain, key).unwrap();
    let gateway = cluster.config(NODE).kafka.listen.unwrap();
    let session = ClientConnection::new(Arc::new(config), gateway.ip().into()).unwrap();
    let mut sealed = StreamOwned::new(session, Connection::open(cluster, NODE).socket);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut plain, _) = listener.accept().unwrap();
    std::thread::spawn(move || {
        while copy_frame(&mut plain, &mut sealed).is_ok() && copy_frame(&mut sealed, &mut plain).is_ok() {}
    });
    Connection { node: NODE, socket }
}

#[test]
fn reader_uses_only_the_groups_that_are_granted_to_it() {
    let mut cluster = create(&ClusterOptions { sealed: true, ..shape(1) });
    let authority = Authority::open(&cluster.directory().join("certificates"), &cluster.config(NODE).cluster).unwrap();
    let add_roles = |config: &mut Config| {
        config.security.roles.insert(authority.name_of("shop"), RoleConfig::Writer);
        config.security.roles.insert(authority.name_of("report"), RoleConfig::Reader);
        config.kafka.groups.insert(authority.name_of("report"), vec!["daily".to_owned(), "console-*".to_owned()]);
    };
    cluster.reconfigure(NODE, add_roles).unwrap();
    restart(&mut cluster);
    let mut writer = connect_as(&cluster, &authority, "shop");
    let mut reader = connect_as(&cluster, &authority, "report");
    wait_for(&cluster, "the writer commits", || writer.commit("audit", NO_MEMBER, 2, "").ok());

    assert_eq!(reader.commit("audit", NO_MEMBER, 9, ""), REFUSED);
    assert_eq!(reader.join(None).map(drop), REFUSED);
    let (member, generation) = writer.join(None).unwrap();
    assert_eq!(reader.commit("audit", (&member, generation), 9, ""), REFUSED);
    let leave = LeaveGroupRequest::default().with_group_id(name("audit")).with_member_id(name(&member));
    assert_eq!(check(reader.call(1, &leave).error_code), REFUSED);
    assert_eq!(reader.committed("audit"), Ok(Some(2)));
    for (group, expected) in [("daily", Ok(())), ("daily-2", REFUSED), ("console-17", Ok(()))] {
        assert_eq!(reader.commit(group, NO_MEMBER, 9, ""), expected, "{group}");
    }
}
