//! The bank of docs/tutorial.md: an engine that answers one line on each TCP connection, until it is killed.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, fs, process, thread};

use plimsoll::{Config, Engine, NodeId, SafeRecord, ShardId, Stamp, SubmitFate, TableDigest, Takeover};

const REQUEST_BYTES_MAX: u64 = 1024;

type Balances = Mutex<BTreeMap<String, u64>>;

struct Bank(Arc<Balances>);

impl Engine for Bank {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        let rows = parse(&String::from_utf8_lossy(record.bytes))?;
        self.0.lock().expect("no panic").extend(rows);
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join("balances"), print(&self.0))
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let text = match directory {
            Some(directory) => fs::read_to_string(directory.join("balances"))?,
            None => "alice 100\nbob 100\n".to_owned(),
        };
        *self.0.lock().expect("no panic") = parse(&text)?;
        Ok(())
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        Ok(Some(TableDigest::new(1, print(&self.0).bytes().fold(0, mix))))
    }
}

fn print(balances: &Balances) -> String {
    balances.lock().expect("no panic").iter().map(|(name, balance)| format!("{name} {balance}\n")).collect()
}

fn parse(text: &str) -> io::Result<BTreeMap<String, u64>> {
    let mut rows = BTreeMap::new();
    for line in text.lines() {
        let (name, balance) = line.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        rows.insert(name.to_owned(), balance.parse().map_err(io::Error::other)?);
    }
    Ok(rows)
}

fn balance(takeover: &Takeover, balances: &Balances, name: &str) -> Result<u64, String> {
    takeover.confirm_read(Duration::from_secs(5)).map_err(|error| format!("try again: {error}"))?;
    balances.lock().expect("no panic").get(name).copied().ok_or(format!("refused: {name} has no account"))
}

fn transfer(takeover: &Takeover, balances: &Balances, from: &str, to: &str, amount: u64) -> Result<(), String> {
    // The lock lets one transfer run at a time.
    static PREVIOUS: Mutex<Option<Stamp>> = Mutex::new(None);
    let mut previous = PREVIOUS.lock().expect("no panic");
    if from == to {
        return Err(format!("refused: {from} cannot pay {to}"));
    }

    let epoch = takeover.leading().ok_or_else(|| match takeover.leader_address() {
        Some(address) => format!("try again at {address}"),
        None => "try again: no engine leads".to_owned(),
    })?;
    if previous.is_some_and(|stamp| takeover.fate(stamp) == SubmitFate::Pending) {
        return Err("try again: the previous transfer is not decided yet".to_owned());
    }
    let payer = balance(takeover, balances, from)?;
    let payee = balance(takeover, balances, to)?;
    let rest = payer.checked_sub(amount).ok_or(format!("refused: {from} has only {payer}"))?;
    let record = format!("{from} {rest}\n{to} {}\n", payee + amount);

    let stamp = takeover.submit(ShardId(0), epoch, record.as_bytes()).map_err(|why| format!("try again: {why}"))?;
    *previous = Some(stamp);
    match takeover.wait(stamp, Duration::from_secs(30)) {
        SubmitFate::Safe => Ok(()),
        SubmitFate::Dead => Err("try again: the leader has changed".to_owned()),
        _ => Err("unknown: the transfer may have committed".to_owned()),
    }
}

fn start(engine: impl Engine, node_file: &Path, address: &str) -> Result<Takeover, Box<dyn Error>> {
    let mut options = Config::load(node_file)?.takeover_options()?;
    options.first_leader = Some(NodeId(1));
    let takeover = Takeover::new(options)?;
    takeover.advertise(address)?;
    takeover.start(engine)?;
    Ok(takeover)
}

fn answer(takeover: &Takeover, balances: &Balances, request: &str) -> Result<String, String> {
    match request.split_whitespace().collect::<Vec<_>>()[..] {
        ["balance", name] => Ok(format!("{name} has {}", balance(takeover, balances, name)?)),
        ["transfer", from, to, amount] => {
            let amount = amount.parse().map_err(|_| format!("refused: {amount} is no amount; give a whole number"))?;
            transfer(takeover, balances, from, to, amount)?;
            Ok("committed".to_owned())
        }
        _ => Err("refused: say `balance NAME` or `transfer FROM TO AMOUNT`".to_owned()),
    }
}

fn serve(takeover: &Takeover, balances: &Balances, mut client: &TcpStream) -> io::Result<()> {
    let mut request = String::new();
    BufReader::new(client.take(REQUEST_BYTES_MAX)).read_line(&mut request)?;
    // A broken connection may have cut the amount short.
    if !request.ends_with('\n') {
        return writeln!(client, "refused: send a whole line of at most {REQUEST_BYTES_MAX} bytes");
    }
    let (Ok(text) | Err(text)) = answer(takeover, balances, &request);
    writeln!(client, "{text}")
}

fn run() -> Result<(), Box<dyn Error>> {
    let [_, node_file, address] = &env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: bank NODE.toml HOST:PORT".into());
    };
    let listener = TcpListener::bind(address).map_err(|error| format!("cannot listen at {address}: {error}"))?;
    let balances = Arc::new(Balances::default());
    let takeover = start(Bank(Arc::clone(&balances)), node_file.as_ref(), address)?;

    let serving = takeover.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let takeover = serving.clone();
            let balances = Arc::clone(&balances);
            thread::spawn(move || serve(&takeover, &balances, &client));
        }
    });
    loop {
        if let Some(failure) = takeover.failure() {
            return Err(failure.into());
        }
        thread::sleep(Duration::from_millis(100));
    }
}

fn main() {
    if let Err(error) = run() {
        eprintln!("bank: {error}");
        process::exit(1);
    }
}

#[test]
fn bank_keeps_the_rules() -> Result<(), plimsoll::CheckFailure> {
    plimsoll::check_engine(
        |_directory| Ok(Bank(Arc::default())),
        |_bank, random| Ok(format!("client{} {}\n", random % 50, random >> 48).into_bytes()),
        &plimsoll::CheckOptions::default(),
    )
}
