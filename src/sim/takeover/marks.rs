//! The marks of simulated engines. The oracle counts a mark like a checkpoint, so this notes which of its checkpoints
//! have no tables.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::Index;

#[derive(Debug, Default)]
pub(super) struct SimMarks {
    /// Whether the engines of this run have `sync_tables`.
    pub(super) are_used: bool,
    /// The marks, by their node and the entries that they cover.
    marks: BTreeSet<(usize, Vec<Index>)>,
    /// The newest checkpoint with tables of each node that has made a mark.
    whole: BTreeMap<usize, Vec<Index>>,
}

impl SimMarks {
    pub(super) fn new(are_used: bool) -> SimMarks {
        SimMarks { are_used, ..SimMarks::default() }
    }

    pub(super) fn is_mark(&self, node: usize, covered: &[Index]) -> bool {
        self.are_used && self.marks.contains(&(node, covered.to_vec()))
    }

    /// Returns the checkpoint that a node can give to a peer. `counted` is the one by which its log drops entries.
    pub(super) fn served<'a>(&'a self, node: usize, counted: &'a [Index]) -> &'a [Index] {
        if self.is_mark(node, counted) { &self.whole[&node] } else { counted }
    }

    pub(super) fn on_mark(&mut self, node: usize, counted: &[Index], marked: &[Index]) {
        self.whole.insert(node, self.served(node, counted).to_vec());
        self.marks.insert((node, marked.to_vec()));
    }

    pub(super) fn on_checkpoint(&mut self, node: usize, covered: &[Index]) {
        self.marks.remove(&(node, covered.to_vec()));
        self.whole.insert(node, covered.to_vec());
    }
}
