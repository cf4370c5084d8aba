//! The block devices with a node's logs. They are claimed and inspected before the node changes anything, then opened
//! or formatted.
//!
//! ```text
//! the device holds         | data_dir is new    | its logs were never ready | its logs were ready
//! -------------------------+--------------------+---------------------------+-----------------------
//! nothing                  | format             | format                    | reject: the log is lost
//! this node's log          | (cannot be known)  | open                      | open
//! another log, or anything | reject / --format  | reject / --format         | reject, even with --format
//! ```
//! A node whose logs were ready has made promises to its cluster, so `--format` does not overwrite its devices. To
//! start again from nothing, use a new data directory. The node's peers will notice.

use std::path::Path;
use std::sync::Arc;

use super::identity::{self, DataDirState};
use super::notes::BackupNote;
use crate::config::Config;
use crate::disk::DiskLocation;
use crate::disk::device::{BlockDevice, ClaimedDevice, DeviceContents, LogOwner};
use crate::io::DiskError;
use crate::node::error::StartError;
use crate::node::running::RunningNode;
use crate::os::random::random_u64;
use crate::types::{LaneId, StoreId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeviceAction {
    Open,
    Format,
}

/// The devices of a configuration, locked and inspected but unchanged. Empty if the logs are files.
pub(crate) struct ClaimedDevices(Vec<(ClaimedDevice, DeviceAction)>);

#[derive(Clone, Debug, Default)]
pub(crate) struct LogDevices(Vec<Arc<BlockDevice>>);

impl ClaimedDevices {
    /// Claims all devices. Fails if a device cannot be used, or holds something else.
    pub(crate) fn claim(config: &Config, may_format: bool) -> Result<ClaimedDevices, StartError> {
        ClaimedDevices::claim_by(config, |_| may_format, ClaimedDevice::new)
    }

    /// Like [`ClaimedDevices::claim`]. Also formats the devices that `store` had in an unfinished founding, or while
    /// its node waited for a cluster.
    pub(crate) fn claim_again(config: &Config, may_format: bool, store: StoreId) -> Result<ClaimedDevices, StartError> {
        let may_format = |held: &DeviceContents| {
            may_format || matches!(held, DeviceContents::Log(log) if log.owner.store.untagged() == store)
        };
        ClaimedDevices::claim_by(config, may_format, ClaimedDevice::new)
    }

    /// Fails as [`ClaimedDevices::claim`] would once the `running` node has stopped.
    pub(crate) fn check(config: &Config, running: Option<&RunningNode>) -> Result<(), StartError> {
        let open = |path: &Path| match running {
            Some(node) if node.holds(path) => ClaimedDevice::peek(path),
            _ => ClaimedDevice::new(path),
        };
        ClaimedDevices::claim_by(config, |_| false, open).map(drop)
    }

    fn claim_by(
        config: &Config,
        may_format: impl Fn(&DeviceContents) -> bool,
        open: impl Fn(&Path) -> Result<ClaimedDevice, DiskError>,
    ) -> Result<ClaimedDevices, StartError> {
        let paths = &config.log.device.0;
        if paths.is_empty() {
            return Ok(ClaimedDevices(Vec::new()));
        }
        let known = identity::inspect(config)?;
        let mut claims = Vec::new();
        for (at, path) in paths.iter().enumerate() {
            let claim = open(path).map_err(|error| StartError::Device { error })?;
            let owner = owner(config, at, known.store.unwrap_or(StoreId(0)));
            let may_format = may_format(claim.contents());
            let action = choose_action(claim.contents(), &owner, config.log.segment_bytes(), &known, may_format);
            let action = action.map_err(|reason| StartError::DeviceMismatch { path: path.clone(), reason })?;
            let room = match (action, claim.contents()) {
                (DeviceAction::Open, DeviceContents::Log(superblock)) => superblock.segments,
                _ => claim
                    .segments_per_lane(owner, config.log.segment_bytes())
                    .map_err(|error| StartError::Device { error })?,
            };
            config.log.segments_on(path, room).map_err(StartError::Config)?;
            claims.push((claim, action));
        }
        Ok(ClaimedDevices(claims))
    }

    /// Looks at devices that may be in use, only for their sizes.
    pub(crate) fn peek(config: &Config) -> Result<ClaimedDevices, DiskError> {
        let devices = config.log.device.0.iter().map(|path| Ok((ClaimedDevice::peek(path)?, DeviceAction::Open)));
        devices.collect::<Result<_, DiskError>>().map(ClaimedDevices)
    }

    pub(crate) fn are_blank(&self) -> bool {
        self.0.iter().all(|(claim, _)| *claim.contents() == DeviceContents::Empty)
    }

    /// Returns the largest unit in which a log would write to any of the devices.
    pub(crate) fn block_bytes(&self) -> usize {
        self.0.iter().map(|(claim, _)| claim.write_block_bytes()).max().unwrap_or(crate::limits::BLOCK_BYTES_MAX)
    }

    /// Returns the capacity that a lane's log has once the devices are formatted.
    pub(crate) fn formatted_mib(&self, config: &Config, lane: LaneId) -> Result<u64, StartError> {
        let log = &config.log;
        let at = if self.0.len() == 1 { 0 } else { usize::from(lane.0) };
        let Some((claim, _)) = self.0.get(at) else { return Ok(log.segments_max().unwrap_or(0) * log.segment_mib) };
        let room = claim.segments_per_lane(owner(config, at, StoreId(0)), log.segment_bytes());
        let room = room.map_err(|error| StartError::Device { error })?;
        Ok(log.segments_on(&log.device.0[at], room).map_err(StartError::Config)? * log.segment_mib)
    }

    /// Opens or formats the devices for the data directory with the id `store`.
    pub(crate) fn open(self, config: &Config, store: StoreId) -> Result<LogDevices, StartError> {
        let mut devices = Vec::new();
        for (at, (claim, action)) in self.0.into_iter().enumerate() {
            let device = match action {
                DeviceAction::Open => claim.open(),
                DeviceAction::Format => {
                    let owner = owner(config, at, store);
                    claim.format(owner, config.log.segment_bytes(), random_u64())
                }
            };
            devices.push(Arc::new(device.map_err(|error| StartError::Device { error })?));
        }
        if let Some(segments) = devices.iter().map(|device| device.superblock().segments).min() {
            // A full filesystem must not keep the node from starting.
            let _ = BackupNote::CAPACITY.write(config, segments * config.log.segment_mib);
        }
        Ok(LogDevices(devices))
    }
}

impl LogDevices {
    /// Returns the location of a lane's log, on a device or in files, and its maximum number of segments.
    pub(crate) fn locate_log(&self, config: &Config, lane: LaneId) -> (DiskLocation, u64) {
        let device = if self.0.len() == 1 { self.0.first() } else { self.0.get(usize::from(lane.0)) };
        let Some(device) = device else {
            let segments = config.log.segments_max().expect("a log in files has a capacity");
            return (DiskLocation::Directory(config.log_directory(lane)), segments);
        };
        let room = device.superblock().segments;
        let segments = config.log.segments_on(device.path(), room).expect("checked when the device was claimed");
        (DiskLocation::Device(Arc::clone(device), lane), segments)
    }
}

/// The owner of the device at this position of the configuration.
fn owner(config: &Config, at: usize, store: StoreId) -> LogOwner {
    let is_shared = config.log.device.0.len() == 1;
    LogOwner {
        cluster: config.cluster_id(),
        node: config.node_id(),
        store,
        first_lane: LaneId(if is_shared { 0 } else { at as u16 }),
        lanes: if is_shared { config.lanes } else { 1 },
    }
}

/// Applies the table of the module documentation. An error names the contents and what to do.
fn choose_action(
    held: &DeviceContents,
    owner: &LogOwner,
    segment_bytes: u64,
    known: &DataDirState,
    may_format: bool,
) -> Result<DeviceAction, String> {
    let what = match held {
        DeviceContents::Log(found) if known.store.is_some() && found.owner == *owner => {
            if found.segment_bytes == segment_bytes {
                return Ok(DeviceAction::Open);
            }
            format!("{} with segments of {} MiB", found.owner, found.segment_bytes >> 20)
        }
        DeviceContents::Empty if !known.is_complete => return Ok(DeviceAction::Format),
        DeviceContents::Empty => "nothing".to_owned(),
        DeviceContents::Log(found) => found.owner.to_string(),
        DeviceContents::Other(what) => what.clone(),
    };
    if known.is_complete {
        return Err(format!(
            "holds {what}, but this node had {owner} there, and without it would break its promises to the cluster. Restore the \
             device; --format does not help here"
        ));
    }
    if may_format {
        return Ok(DeviceAction::Format);
    }
    Err(format!(
        "holds {what}. If that may be destroyed, run this command once with --format; if not, configure another device"
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk::device::Superblock;
    use crate::types::{ClusterId, NodeId};

    const SEGMENT: u64 = 8 << 20;

    fn mine() -> LogOwner {
        LogOwner { cluster: ClusterId(1), node: NodeId(2), store: StoreId(3), first_lane: LaneId(0), lanes: 2 }
    }

    fn log(owner: LogOwner, segment_bytes: u64) -> DeviceContents {
        let (segments, device_bytes, block_bytes, format_id) = (4, 100 << 20, 512, 5);
        DeviceContents::Log(Superblock { owner, segment_bytes, segments, device_bytes, block_bytes, format_id })
    }

    #[test]
    fn action_for_each_device_follows_the_table() {
        let fresh = DataDirState { store: None, is_complete: false };
        let begun = DataDirState { store: Some(StoreId(3)), is_complete: false };
        let made = DataDirState { store: Some(StoreId(3)), is_complete: true };
        let others = [
            log(LogOwner { cluster: ClusterId(9), ..mine() }, SEGMENT),
            log(LogOwner { node: NodeId(9), ..mine() }, SEGMENT),
            log(LogOwner { store: StoreId(9), ..mine() }, SEGMENT),
            log(LogOwner { first_lane: LaneId(1), lanes: 1, ..mine() }, SEGMENT),
            log(LogOwner { lanes: 1, ..mine() }, SEGMENT),
            log(mine(), 2 * SEGMENT),
            DeviceContents::Other("an XFS filesystem".to_owned()),
        ];
        let judge = |held: &DeviceContents, known, may_format| choose_action(held, &mine(), SEGMENT, known, may_format);
        for may_format in [false, true] {
            assert_eq!(judge(&DeviceContents::Empty, &fresh, may_format), Ok(DeviceAction::Format));
            assert_eq!(judge(&DeviceContents::Empty, &begun, may_format), Ok(DeviceAction::Format));
            let why = judge(&DeviceContents::Empty, &made, may_format).unwrap_err();
            assert!(why.contains("holds nothing, but this node had the log of node 2"), "{why}");
            assert_eq!(judge(&log(mine(), SEGMENT), &begun, may_format), Ok(DeviceAction::Open));
            assert_eq!(judge(&log(mine(), SEGMENT), &made, may_format), Ok(DeviceAction::Open));
            for held in &others {
                let why = judge(held, &made, may_format).unwrap_err();
                assert!(why.contains("--format does not help"), "{why}");
            }
        }
        // A new directory does not know this log, so it counts as another node's, even with the same cluster and node.
        for held in
            others.iter().chain([&log(mine(), SEGMENT), &log(LogOwner { store: StoreId(0), ..mine() }, SEGMENT)])
        {
            for known in [&fresh, &begun] {
                if known.store.is_some() && *held == log(mine(), SEGMENT) {
                    continue;
                }
                assert_eq!(judge(held, known, true), Ok(DeviceAction::Format));
                let why = judge(held, known, false).unwrap_err();
                assert!(why.starts_with("holds ") && why.contains("--format"), "{why}");
            }
        }
    }
}
