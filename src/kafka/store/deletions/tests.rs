//! Three gateways create, grow, delete and write topics, under random cuts, elections and restarts.
//!
//! A shard's log is a list of committed entries. Each node has a prefix of it, and a leader has all of it.

use std::collections::BTreeSet;

use super::*;
use crate::types::random::Random;

const NODES: usize = 3;
const SHARDS: Range<u32> = 0..4;
const NAMES: [&str; 3] = ["a", "b", "c"];
const SEEDS: u64 = 400;
const STEPS: u64 = 600;

/// The rule by which a controller gives out names and shards.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    Production,
    /// Names and shards return with the catalog's change.
    AtOnce,
    /// A new controller takes all earlier deletions for complete.
    Forgetful,
}

enum JournalEntry {
    Generation(u64),
    Record(u64),
}

struct ModelLog<T> {
    entries: Vec<T>,
    /// The number of entries that each node knows as committed.
    known: [usize; NODES],
    leader: Option<usize>,
}

impl<T> ModelLog<T> {
    fn new() -> ModelLog<T> {
        ModelLog { entries: Vec::new(), known: [0; NODES], leader: None }
    }

    fn commit(&mut self, leader: usize, entry: T) {
        self.entries.push(entry);
        self.known[leader] = self.entries.len();
    }

    /// Lets a node lead, or else learn some entries if it reaches the leader.
    fn step(&mut self, node: usize, is_elected: bool, links: &Links, random: &mut Random) {
        if is_elected {
            (self.leader, self.known[node]) = (Some(node), self.entries.len());
        } else if self.leader.is_some_and(|leader| links.connect(leader, node)) {
            self.known[node] = random.between(self.known[node] as u64, self.entries.len() as u64) as usize;
        }
    }

    /// A node's commit index is not always durable.
    fn restart(&mut self, node: usize, random: &mut Random) {
        self.known[node] = random.between(0, self.known[node] as u64) as usize;
        self.leader = self.leader.filter(|leader| *leader != node);
    }
}

impl ModelLog<JournalEntry> {
    /// Returns the generation in a node's copy, and the records of that generation.
    fn state(&self, known: usize) -> (u64, BTreeSet<u64>) {
        let (mut generation, mut records) = (0, BTreeSet::new());
        for entry in &self.entries[..known] {
            match *entry {
                JournalEntry::Generation(next) => (generation, records) = (next, BTreeSet::new()),
                JournalEntry::Record(record) => drop(records.insert(record)),
            }
        }
        (generation, records)
    }
}

/// The link between the two nodes other than `n` is cut if element `n` is true.
#[derive(Default)]
struct Links([bool; NODES]);

impl Links {
    fn connect(&self, from: usize, to: usize) -> bool {
        from == to || !self.0[NODES - from - to]
    }

    fn has_majority(&self, node: usize) -> bool {
        (0..NODES).any(|peer| peer != node && self.connect(node, peer))
    }
}

#[derive(Debug, Default)]
struct Counts {
    recreations: u64,
    refusals: u64,
    inherited_deletions: u64,
    records_of_deleted_topics: u64,
}

struct World<'a> {
    rule: Rule,
    random: Random,
    links: Links,
    catalog: ModelLog<Vec<CatalogChange>>,
    journals: Vec<ModelLog<JournalEntry>>,
    /// The state of the catalog's leader.
    deletions: PendingDeletions,
    /// For each partition of each existing topic, the records that were acknowledged since the topic's creation.
    acknowledged: BTreeMap<&'static str, BTreeMap<usize, BTreeSet<u64>>>,
    deleted: BTreeSet<&'static str>,
    counts: &'a mut Counts,
}

impl World<'_> {
    fn catalog_at(&self, known: usize) -> CatalogState {
        let mut state = CatalogState::default();
        for change in self.catalog.entries[..known].iter().flatten() {
            state.change(change.clone());
        }
        state
    }

    fn step(&mut self, number: u64) {
        let node = self.random.below(NODES as u64) as usize;
        let (shard, name) = (self.random.below(SHARDS.end.into()) as usize, *self.random.pick(&NAMES));
        let is_elected = self.random.chance(150_000) && self.links.has_majority(node);
        match self.random.below(40) {
            0..2 => self.links.0[node] = self.random.chance(400_000),
            2 => {
                self.catalog.restart(node, &mut self.random);
                for journal in &mut self.journals {
                    journal.restart(node, &mut self.random);
                }
            }
            3..10 => {
                self.catalog.step(node, is_elected, &self.links, &mut self.random);
                if is_elected {
                    self.begin_term();
                }
            }
            10..22 => self.journals[shard].step(node, is_elected, &self.links, &mut self.random),
            22..28 => self.lead(shard),
            28..32 => self.control(name),
            _ => self.produce(node, name, number),
        }
    }

    fn begin_term(&mut self) {
        let catalog = self.catalog_at(self.catalog.entries.len());
        let is_pending = |(shard, generation): (u32, u64)| {
            let journal = &self.journals[shard as usize];
            journal.state(journal.entries.len()).0 < generation
        };
        self.counts.inherited_deletions += u64::from(catalog.generations().any(is_pending));
        let known = if self.rule == Rule::Production { catalog } else { CatalogState::default() };
        self.deletions = PendingDeletions::recover(&known);
    }

    /// Returns the duty of a node that leads the shard and can commit, and the generation in its catalog.
    fn duty(&self, node: usize, shard: usize) -> Option<(LeaderDuty, u64)> {
        let journal = &self.journals[shard];
        let wanted = self.catalog_at(self.catalog.known[node]).generation(shard as u32);
        let duty = LeaderDuty::of(journal.state(journal.known[node]).0, wanted);
        (journal.leader == Some(node) && self.links.has_majority(node)).then_some((duty, wanted))
    }

    fn lead(&mut self, shard: usize) {
        if let Some(leader) = self.journals[shard].leader
            && let Some((LeaderDuty::Restart, generation)) = self.duty(leader, shard)
        {
            self.journals[shard].commit(leader, JournalEntry::Generation(generation));
        }
    }

    fn produce(&mut self, node: usize, name: &'static str, record: u64) {
        let Some(topic) = self.catalog_at(self.catalog.known[node]).topic(name).cloned() else { return };
        for (partition, shard) in topic.shards.into_iter().map(|shard| shard as usize).enumerate() {
            if matches!(self.duty(node, shard), Some((LeaderDuty::Serve, _))) {
                self.journals[shard].commit(node, JournalEntry::Record(record));
                match self.acknowledged.get_mut(name) {
                    Some(partitions) => drop(partitions.entry(partition).or_default().insert(record)),
                    None => self.counts.records_of_deleted_topics += 1,
                }
            }
        }
    }

    /// Creates a topic, or else grows or deletes it.
    fn control(&mut self, name: &'static str) {
        let Some(node) = self.catalog.leader.filter(|node| self.links.has_majority(*node)) else { return };
        for shard in self.deletions.shards() {
            let journal = &self.journals[shard as usize];
            self.deletions.note_journal(shard, journal.state(journal.known[node]).0);
        }
        let catalog = self.catalog_at(self.catalog.known[node]);
        let planned = match catalog.topic(name) {
            Some(topic) if self.random.chance(700_000) => Ok(deletion(&catalog, name, topic)),
            Some(topic) => self.add_partition(&catalog, name, topic.shards.clone()),
            None => self.deletions.check_name(name).and_then(|()| self.add_partition(&catalog, name, Vec::new())),
        };
        let Ok(changes) = planned.inspect_err(|it| self.counts.refusals += u64::from(it.0 == DELETION_PENDING)) else {
            return;
        };
        if changes[0].1.is_none() {
            self.acknowledged.remove(name);
            self.deleted.insert(name);
        } else {
            self.acknowledged.entry(name).or_default();
            self.counts.recreations += u64::from(self.deleted.remove(name));
        }
        if self.rule != Rule::AtOnce {
            self.deletions.note_change(name, &changes);
        }
        self.catalog.commit(node, changes);
    }

    fn add_partition(
        &self,
        catalog: &CatalogState,
        name: &str,
        mut shards: Vec<u32>,
    ) -> Result<Vec<CatalogChange>, ExplainedError> {
        shards.extend(self.deletions.free_shards(catalog, SHARDS, 1)?);
        let topic = Topic { shards, is_stream: false, retention_ms: 0 };
        Ok(vec![(CatalogKey::Topic(name.to_owned()), Some(CatalogValue::Topic(topic)))])
    }

    /// Requires that each topic holds exactly the records that were acknowledged under its name since its creation.
    fn check(&self) -> Result<(), String> {
        let catalog = self.catalog_at(self.catalog.entries.len());
        for (name, acknowledged) in &self.acknowledged {
            let mut held = BTreeMap::new();
            for (partition, &shard) in catalog.topic(name).into_iter().flat_map(|topic| &topic.shards).enumerate() {
                let journal = &self.journals[shard as usize];
                let (generation, records) = journal.state(journal.entries.len());
                if generation == catalog.generation(shard) && !records.is_empty() {
                    held.insert(partition, records);
                }
            }
            if held != *acknowledged {
                return Err(format!("topic {name} holds {held:?}, and has acknowledged {acknowledged:?}"));
            }
        }
        Ok(())
    }

    /// Heals the cluster. Requires that every deletion ends, and all shards without a topic return.
    fn check_progress(&mut self) -> Result<(), String> {
        self.links = Links::default();
        self.catalog.step(0, true, &self.links, &mut self.random);
        self.begin_term();
        for shard in SHARDS {
            self.journals[shard as usize].step(0, true, &self.links, &mut self.random);
            self.lead(shard as usize);
            let journal = &self.journals[shard as usize];
            self.deletions.note_journal(shard, journal.state(journal.known[0]).0);
        }
        let catalog = self.catalog_at(self.catalog.entries.len());
        let used: usize = NAMES.iter().filter_map(|name| catalog.topic(name)).map(|topic| topic.shards.len()).sum();
        let free = self.deletions.free_shards(&catalog, SHARDS, SHARDS.end - used as u32);
        self.deletions.check_name("a").and(free).map(drop).map_err(|(_, what)| what)
    }
}

fn run(rule: Rule, seed: u64, counts: &mut Counts) -> Result<(), String> {
    let mut world = World {
        rule,
        random: Random::new(seed),
        links: Links::default(),
        catalog: ModelLog::new(),
        journals: SHARDS.map(|_| ModelLog::new()).collect(),
        deletions: PendingDeletions::recover(&CatalogState::default()),
        acknowledged: BTreeMap::new(),
        deleted: BTreeSet::new(),
        counts,
    };
    for step in 0..STEPS {
        world.step(step);
        world.check().map_err(|what| format!("seed {seed}, step {step}: {what}"))?;
    }
    world.check_progress().and_then(|()| world.check()).map_err(|what| format!("seed {seed}, at the end: {what}"))
}

#[test]
fn topic_keeps_its_acknowledged_records_under_random_cuts_and_restarts() {
    let mut counts = Counts::default();
    for seed in 0..SEEDS {
        assert_eq!(run(Rule::Production, seed, &mut counts), Ok(()));
    }
    let Counts { recreations, refusals, inherited_deletions, records_of_deleted_topics } = counts;
    let rarest = recreations.min(refusals).min(inherited_deletions).min(records_of_deleted_topics);
    println!("{counts:?}");
    assert!(rarest >= 50, "{counts:?}");
}

#[test]
fn weaker_rules_lose_acknowledged_records() {
    for rule in [Rule::AtOnce, Rule::Forgetful] {
        let loss = (0..SEEDS).find_map(|seed| run(rule, seed, &mut Counts::default()).err());
        println!("{loss:?}");
        assert!(loss.is_some_and(|what| what.contains("has acknowledged")));
    }
}

#[test]
fn pending_deletion_blocks_other_names_only_after_a_change_of_the_controller() {
    let mut catalog = CatalogState::default();
    let mut deletions = PendingDeletions::recover(&catalog);
    let changes = deletion(&catalog, "a", &Topic { shards: vec![3], is_stream: false, retention_ms: 0 });
    assert_eq!(deletions.note_change("a", &changes), [3]);
    for change in changes {
        catalog.change(change);
    }
    let blocked = |deletions: &PendingDeletions| ["a", "b"].map(|name| deletions.check_name(name).is_err());
    let free = |partitions| deletions.free_shards(&catalog, SHARDS, partitions).map_err(|(error, _)| error);
    assert_eq!(blocked(&deletions), [true, false]);
    assert_eq!([1, 4, 5].map(free), [Ok(vec![2]), Err(DELETION_PENDING), Err(ResponseError::InvalidPartitions)]);

    let mut deletions = PendingDeletions::recover(&catalog);
    deletions.note_journal(3, 0);
    assert_eq!(blocked(&deletions), [true, true]);
    deletions.note_journal(3, 1);
    assert_eq!(blocked(&deletions), [false, false]);
}
