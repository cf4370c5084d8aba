//! From nothing to a cluster: `plimsoll local` and `plimsoll config init`.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};

use plimsoll::config::{AdminAccess, load_client};
use plimsoll::local::Cluster;
use plimsoll::node::Config;
use plimsoll::{Engine, SafeRecord, ShardId, SubmitFate, Takeover};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{KillOnDrop, PATIENCE, temp_dir, wait_for_some};
use crate::{NODE_1, binary, configured, json, output_texts, plimsoll, run_expecting, run_failing, small};

/// A running `plimsoll local`. Its nodes end with it.
pub(crate) struct Local {
    child: KillOnDrop,
    _output: BufReader<ChildStdout>,
    pub(crate) printed: String,
}

impl Local {
    /// Runs the command until it has printed the next steps.
    pub(crate) fn start(mut command: Command) -> Local {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let (mut output, mut printed) = (BufReader::new(child.stdout.take().unwrap()), String::new());
        while !printed.contains("Ctrl-C") {
            assert!(output.read_line(&mut printed).unwrap() > 0, "it has ended after: {printed}");
        }
        Local { child: KillOnDrop(child), _output: output, printed }
    }

    pub(crate) fn interrupt(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        assert!(self.child.wait().unwrap().success());
    }
}

/// Returns a cluster that is never started, for its directory, and the first of its twelve ports.
pub(crate) fn reserve(name: &str) -> (Cluster, u16) {
    let cluster = configured(name, &small(3));
    let port = cluster.config(NODE_1).members[0].peer.port();
    (cluster, port)
}

/// Runs a line in a shell that knows only the default places, below `home`. Returns its output.
pub(crate) fn shell(home: &Path, line: &str) -> Command {
    let path = format!("{}:{}", binary().parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-c", line]).current_dir(home).env("HOME", home).env("PATH", path).stdin(Stdio::null());
    command.env_remove("XDG_DATA_HOME").env_remove("XDG_CONFIG_HOME").env_remove("PLIMSOLL_CONFIG");
    command
}

pub(crate) fn succeed(mut command: Command) -> String {
    let output = command.output().unwrap();
    let (printed, errors) = output_texts(&output);
    assert!(output.status.success(), "{command:?}:\n{printed}{errors}");
    printed
}

#[test]
fn local_cluster_with_tls_takes_records_and_continues() {
    let (reserved, port) = reserve("local");
    let home = reserved.directory();
    let start = || Local::start(shell(home, &format!("exec plimsoll local --tls --kafka --port {port}")));
    let local = start();
    // The configuration of a node on this machine would come first.
    let export = local.printed.lines().find(|line| line.contains("export ")).unwrap_or(":").to_owned();
    let command = |line: &str| succeed(shell(home, &format!("{export}; {line} --timeout 1min")));
    command("printf 'hello\\n\\377\\n' | plimsoll append --acks ALL");
    let second = shell(home, "plimsoll local").output().unwrap();
    assert!(output_texts(&second).1.contains("runs already"));

    let page = local.printed.lines().find_map(|line| line.strip_prefix("  page: http://")?.split('/').next()).unwrap();
    let (mut socket, mut response) = (TcpStream::connect(page).unwrap(), String::new());
    socket.write_all(b"GET /health/live HTTP/1.1\r\nHost: local\r\n\r\n").unwrap();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    local.interrupt();

    let local = start();
    let records: Vec<_> = command("plimsoll read --json").lines().map(json).collect();
    assert_eq!((&records[0]["payload"], &records[1]["payload_hex"]), (&"hello".into(), &"ff".into()));
    // One address and the name are enough, also to read from another node.
    let flags = "--certificates .local/share/plimsoll/local/client --client client --node 3";
    assert!(command(&format!("plimsoll read --cluster local --members 127.0.0.1:{port} {flags}")).starts_with("hello"));
    local.interrupt();
}

#[test]
fn local_cluster_outlives_a_node_that_fails() {
    let (reserved, port) = reserve("local-failure");
    let home = reserved.directory();
    let local = Local::start(shell(home, &format!("ulimit -c 0; exec plimsoll local rack --port {port}")));
    let process = || fs::read_to_string(home.join("rack/node1/data/lock")).unwrap();
    let first = process();
    succeed(shell(home, &format!("kill -ABRT {first}")));
    crate::support::wait_for("the node starts again", || process() != first);
    succeed(shell(home, "plimsoll wait --config rack/client/client.toml"));
    local.interrupt();
}

#[test]
fn init_writes_files_that_need_no_edit() {
    let (reserved, _) = reserve("init");
    let rack = reserved.directory().join("rack");
    let init = ["config", "init", "db1", "10.0.0.2", "fd00::3", "--cluster", "a \"b\"", "--kafka", "-o"];
    let init = [&init[..], &[rack.to_str().unwrap()]].concat();
    assert!(run_failing(&[&init[..6], &["a "], &init[7..]].concat()).contains("remove the spaces"));
    run_expecting(0, &init);
    assert!(run_failing(&init).contains("is not empty"));
    // Each folder is complete by itself.
    fs::rename(rack.join("authority"), rack.join("elsewhere")).unwrap();
    for id in 1..=3 {
        let config = Config::load(&rack.join(format!("node{id}/node.toml"))).unwrap();
        assert_eq!((config.node, config.cluster.as_str()), (id, "a \"b\""));
        config.security.credentials().unwrap().check().unwrap();
        assert!(!rack.join(format!("node{id}/ca.key")).exists());
        assert_eq!(config.admin.access, AdminAccess::Certificate);
    }
    for holder in ["client", "operator"] {
        let own = load_client(&rack.join(format!("{holder}/{holder}.toml"))).unwrap().credentials.unwrap();
        own.check().unwrap();
        let files = fs::read_dir(rack.join(holder)).unwrap().map(|entry| entry.unwrap().path());
        let keys = files.filter(|path| fs::read_to_string(path).unwrap().contains("PRIVATE KEY"));
        assert_eq!(Vec::from_iter(keys), [own.key]);
    }
    let client = load_client(&rack.join("client/client.toml")).unwrap();
    assert_eq!(client.members[2].1.to_string(), "[fd00::3]:7200");
    let mut cert = plimsoll(&["cert", rack.join("elsewhere").to_str().unwrap()]);
    let output = cert.env("PLIMSOLL_CONFIG", rack.join("node2/node.toml")).output().unwrap();
    assert_eq!((output.status.code(), output_texts(&output).1.as_str()), (Some(0), ""), "nothing needs a renewal");
}

struct EngineWithoutTables;

impl Engine for EngineWithoutTables {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

/// Attaches an engine with more streams than the cluster has shards.
fn attach(file: &str) -> Takeover {
    let config = Config::load(file.trim().as_ref()).unwrap();
    assert!(config.engine.bundles && config.first_reserved_shard() == ShardId(1));
    let mut options = config.takeover_options().unwrap();
    options.streams = 100;
    let takeover = Takeover::new(options).unwrap();
    takeover.start(EngineWithoutTables).unwrap();
    takeover
}

#[test]
fn engines_attach_to_a_local_cluster_with_the_printed_files() {
    let (reserved, port) = reserve("local-engine");
    let line = format!("exec plimsoll local bank --engine --kafka --tls --port {port}");
    let local = Local::start(shell(reserved.directory(), &line));
    assert!(!local.printed.contains("append"), "{}", local.printed);
    let engines: Vec<_> = local.printed.lines().filter(|line| line.ends_with("/node.toml")).map(attach).collect();
    assert_eq!(engines.len(), 3, "{}", local.printed);
    wait_for_some("a transaction is safe", || {
        let (leader, epoch) = engines.iter().find_map(|engine| Some((engine, engine.leading()?)))?;
        let stamp = leader.submit(ShardId(99), epoch, b"a transfer").ok()?;
        (leader.wait(stamp, PATIENCE) == SubmitFate::Safe).then_some(())
    });
    for engine in engines {
        let _ = engine.stop(std::time::Duration::ZERO);
    }
    local.interrupt();
}

#[test]
fn local_refuses_engines_for_a_long_path_and_for_another_cluster() {
    let (reserved, port) = reserve("local-no-engine");
    let long = reserved.directory().join("x".repeat(100));
    let error = run_failing(&["local", "--engine", "--port", &port.to_string(), long.to_str().unwrap()]);
    assert!(error.contains("give a shorter directory"), "{error}");
    assert_eq!(fs::read_dir(&long).unwrap().count(), 0);
    let plain = reserved.directory().join("plain").display().to_string();
    run_expecting(0, &["config", "init", "127.0.0.1", "127.0.0.1", "127.0.0.1", "-o", &plain]);
    assert!(run_failing(&["local", "--engine", &plain]).contains("was created without --engine"));
}

#[test]
fn init_puts_the_socket_of_engines_where_the_units_have_a_directory() {
    for (flags, socket) in [
        (&["--kafka"][..], "/run/plimsoll/engine"),
        (&["--data-dir", "/srv/log"], "/run/plimsoll/engine"),
        (&["--data-dir", "/var/lib/plimsoll@books/"], "/run/plimsoll@books/engine"),
        (&["--data-dir", "data"], "node2/engine.socket"),
        (&["db1"], "node2/engine.socket"),
    ] {
        let rack = temp_dir();
        let init = ["config", "init", "--engine", "-o", rack.path().to_str().unwrap(), "db1", "db2"];
        assert!(run_expecting(0, &[&init, flags].concat()).contains("takeover_options"));
        let config = Config::load(&rack.path().join("node2/node.toml")).unwrap();
        assert!(config.engine.streams && config.engine.bundles, "{flags:?}");
        assert_eq!(config.first_reserved_shard(), ShardId(1), "{flags:?}");
        assert_eq!(config.engine.socket, Some(rack.path().join(socket)), "{flags:?}");
    }
}

#[test]
fn append_refuses_unmarked_utf16_and_names_a_missing_cluster() {
    let (cluster, config) = crate::cluster("utf16", &small(1));
    let output = crate::run_with_input(b"a\0\n\0", &["append", "--config", &config]);
    assert!(output.status.code() == Some(1) && output_texts(&output).1.contains("UTF-16"), "{output:?}");
    assert_eq!(run_expecting(0, &["read", "--config", &config]), "");
    let address = cluster.client_options().members[0].1.to_string();
    let error = run_failing(&["status", "--members", &address, "--cluster", "other", "--timeout", "3s"]);
    assert!(error.contains(&address), "{error}");
}

/// Earlier releases made a directory named `~`. Its node must not start empty in the home directory.
#[test]
fn data_below_a_directory_named_tilde_stays_in_use() {
    let (mut reserved, _) = reserve("tilde");
    reserved.reconfigure(NODE_1, |config| config.data_dir = "~/log".into()).unwrap();
    let literal = reserved.directory().join("~/log");
    assert_ne!(Config::load(reserved.config_path(NODE_1)).unwrap().data_dir, literal);
    fs::create_dir_all(&literal).unwrap();
    assert_eq!(Config::load(reserved.config_path(NODE_1)).unwrap().data_dir, literal);
}

#[test]
fn pasted_files_are_refused_with_the_cause() {
    let directory = temp_dir();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let client = "cluster = 'books'\nmembers = ['1=127.0.0.1:9']\n";
    let secured = format!("{client}[security]\nca = 'one.pem'\ncertificate = 'one.pem'\nkey = 'one.pem'\n");
    std::fs::write(path("one.pem"), "-----BEGIN CERTIFICATE----- AAAA -----END CERTIFICATE----- ").unwrap();
    for (name, text, cause) in [
        ("a.toml", &*format!("```toml\n{client}```\n"), "line 1: ````toml` is a fence of Markdown"),
        ("a.toml", "cluster = 'books'\n", "missing field `members`"),
        ("a.toml", &secured, "one.pem: has lost its line ends"),
        ("a.yml", "```yaml\nhost: {p1: db1}\n```\n", "is a fence of Markdown"),
        ("a.yml", "host:\n\tp1: db1\n", "line 2: `p1: db1` is indented with a tab"),
        ("a.yml", "host:\n  p1:\u{a0}db1\n  p2: db2\n", "line 2: `p1:\u{a0}db1` has a no-break space"),
        ("a.yml", "host:\n  p1: db1\n  p2:\u{a0}db2\n  p3: db3\n", "has a no-break space"),
        ("a.yml", "host:\n  p1:\n", "host.p1 is not text, but empty"),
    ] {
        std::fs::write(path(name), text).unwrap();
        let command = if name == "a.yml" { ["config", "import-mako"] } else { ["status", "--config"] };
        let error = crate::run_failing(&[command[0], command[1], &path(name)]);
        assert!(error.contains(cause), "{text}: {error}");
    }
}
