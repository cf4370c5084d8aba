//! `[cpu]`: the cores of the lanes, and their behaviour when idle.

use serde::{Deserialize, Serialize};

use super::reader::units::Unit;
use super::{Config, ConfigError, LinkKind, check_range, invalid};
use crate::os::affinity::available_cores;

/// The cores of the lanes, and their behaviour when idle.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CpuConfig {
    /// The core of each lane. Empty: lanes are not pinned.
    pub cores: Vec<usize>,
    /// Whether lanes or nodes may share a core.
    pub shared: bool,
    /// Time that an idle lane polls before it blocks.
    pub spin_us: Spin,
    /// Whether lanes never block.
    pub busy_poll: bool,
}

/// Time that an idle lane polls before it blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "toml::Value")]
pub enum Spin {
    /// 1000 us on a core of its own, otherwise 50 us.
    #[default]
    Auto,
    /// This number of microseconds.
    #[serde(untagged)]
    Micros(u32),
}

impl TryFrom<toml::Value> for Spin {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<Spin, &'static str> {
        let micros = match value {
            toml::Value::String(text) if text.trim().eq_ignore_ascii_case("auto") => return Ok(Spin::Auto),
            toml::Value::String(text) => Unit::Micros.parse(&text).ok().and_then(|micros| micros.try_into().ok()),
            other => other.as_integer().and_then(|micros| micros.try_into().ok()),
        };
        micros.map(Spin::Micros).ok_or("give \"auto\" or a number of microseconds")
    }
}

impl Config {
    /// Whether lanes poll the network card through their sockets. Beside RDMA or DPDK, TCP does not: the lane would do
    /// the kernel's work for all other traffic of that card.
    pub(crate) fn polls_card(&self) -> bool {
        self.cpu.busy_poll
            && self.members.len() > 1
            && matches!(self.links.first(), Some(LinkKind::Tcp | LinkKind::Udp))
    }
}

impl CpuConfig {
    /// Checks that lanes can pin themselves to the cores, which may be outside the inherited affinity.
    pub(super) fn check_available(&self) -> Result<(), ConfigError> {
        if self.cores.is_empty() {
            return Ok(());
        }
        let available = Vec::from_iter(available_cores());
        match self.cores.iter().find(|core| !available.contains(core)) {
            Some(core) => {
                let what = format!("core {core} is not available to this process; choose from {available:?}");
                Err(invalid("cpu.cores", what))
            }
            None => Ok(()),
        }
    }

    pub(super) fn check(&self, lanes: u16) -> Result<(), ConfigError> {
        let CpuConfig { cores, shared, spin_us, busy_poll } = self;
        if let Spin::Micros(spin_us) = *spin_us {
            check_range("cpu.spin_us", spin_us.into(), 0..=1_000_000)?;
        }
        if cores.len() > usize::from(lanes) {
            let what = format!("names {} cores for {} lanes; give at most one per lane", cores.len(), lanes);
            return Err(invalid("cpu.cores", what));
        }
        let repeated = cores.iter().enumerate().find(|(at, core)| cores[..*at].contains(core));
        let fewer = !cores.is_empty() && cores.len() < usize::from(lanes);
        if !shared && (repeated.is_some() || fewer) {
            let what = format!(
                "{cores:?} puts several of {} lanes on one core; give each its own, or set cpu.shared = true",
                lanes
            );
            return Err(invalid("cpu.cores", what));
        }
        if *busy_poll && *shared {
            let what =
                "cannot be combined with cpu.shared, because a lane that never blocks starves the others; choose one";
            return Err(invalid("cpu.busy_poll", what));
        }
        Ok(())
    }
}
