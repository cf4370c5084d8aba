//! Checks that the installed systemd unit allows what the configuration needs.

use super::Report;
use super::machine::Machine;
use crate::config::{Config, LinkKind};
use crate::os::shell::shell_word;

const UNIT: &str = "plimsoll.service";

const TEMPLATE: &str = "plimsoll@.service";

/// The directories with units, by descending priority.
const DIRECTORIES: [&str; 4] =
    ["etc/systemd/system", "run/systemd/system", "usr/lib/systemd/system", "lib/systemd/system"];

pub(super) fn examine(machine: &Machine, config: &Config, report: &mut Report) {
    let unit = unit_of(config);
    let Some(settings) = read_settings(machine, &unit) else { return };
    let values =
        |key: &'static str| settings.lines().filter_map(move |line| line.trim().strip_prefix(key)?.strip_prefix('='));
    let hides_devices = values("PrivateDevices").next_back().is_some_and(|value| matches!(value, "yes" | "true"));
    // A unit that does not protect the clock, and lists no device, allows all devices.
    let allows_all = values("DeviceAllow").chain(values("ProtectClock")).next().is_none();
    let allows = |fits: fn(&str) -> bool| !hides_devices && (allows_all || values("DeviceAllow").any(fits));
    let uses = |link| config.links.contains(&link);
    let needs = [
        ("raw-device", !config.log.device.0.is_empty(), allows(is_disk)),
        ("busy-poll", config.polls_card(), values("AmbientCapabilities").any(|value| value.contains("CAP_NET_ADMIN"))),
        ("rdma", uses(LinkKind::Rdma), allows(|device| device.contains("infiniband"))),
        ("dpdk", uses(LinkKind::Dpdk), allows(|device| device.contains("vfio"))),
    ];
    for (name, _, is_met) in needs.into_iter().filter(|(_, is_needed, _)| *is_needed) {
        if is_met {
            report.ok("unit", format!("{unit} allows {name}"));
        } else {
            let directory = shell_word(format!("/etc/systemd/system/{unit}.d"));
            report.missing(
                "unit",
                format!("{unit} lacks the drop-in {name}.conf"),
                format!(
                    "mkdir -p {directory}; ln -s /usr/share/plimsoll/drop-ins/{name}.conf {directory}/; systemctl daemon-reload"
                ),
            );
        }
    }
}

/// Returns the user of the installed unit.
pub(super) fn user_of(machine: &Machine, config: &Config) -> Option<String> {
    let settings = read_settings(machine, &unit_of(config))?;
    let mut users = settings.lines().filter_map(|line| line.trim().strip_prefix("User="));
    Some(users.next_back().filter(|user| !user.is_empty()).unwrap_or("root").to_owned())
}

/// Returns the instance of the template whose state directory holds the data, or else the plain unit.
fn unit_of(config: &Config) -> String {
    let state = config.data_dir.strip_prefix("/var/lib").ok().and_then(|rest| rest.iter().next()?.to_str());
    state.filter(|name| name.starts_with("plimsoll@")).map_or(UNIT.to_owned(), |name| format!("{name}.service"))
}

fn is_disk(device: &str) -> bool {
    device.starts_with("block-")
        || device.starts_with("/dev/") && !device.contains("vfio") && !device.contains("infiniband")
}

/// Returns the text of the unit and its drop-ins, in the order in which systemd reads them. `None` without a unit.
fn read_settings(machine: &Machine, unit: &str) -> Option<String> {
    let find = |name: &str| DIRECTORIES.iter().find_map(|directory| machine.read(format!("{directory}/{name}")));
    let units = if unit == UNIT { vec![UNIT] } else { vec![unit, TEMPLATE] };
    let mut texts = vec![units.iter().find_map(|unit| find(unit))?];
    let mut names: Vec<String> = Vec::new();
    for unit in &units {
        names.extend(DIRECTORIES.iter().flat_map(|it| machine.list(format!("{it}/{unit}.d"))));
    }
    names.retain(|name| name.ends_with(".conf"));
    names.sort();
    texts.extend(names.iter().filter_map(|name| units.iter().find_map(|unit| find(&format!("{unit}.d/{name}")))));
    Some(texts.join("\n"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::DevicePaths;
    use crate::doctor::Rating;
    use crate::doctor::tests::{FakeMachine, expect, finding};

    type Change = fn(&mut Config);

    #[test]
    fn each_shipped_drop_in_meets_its_need() {
        let shipped =
            |name: &str| std::fs::read_to_string(format!("{}/deploy/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let needs: [(&str, Change); 4] = [
            ("raw-device", |config| config.log.device = DevicePaths(vec!["/dev/nvme0n1".into()])),
            ("busy-poll", |config| config.cpu.busy_poll = true),
            ("rdma", |config| config.links = vec![LinkKind::Rdma]),
            ("dpdk", |config| config.links = vec![LinkKind::Dpdk]),
        ];
        let fake = FakeMachine::with(&[("usr/lib/systemd/system/plimsoll.service", &shipped(UNIT))]);
        for (name, change) in needs {
            let mut config = Config::example(1, 3);
            change(&mut config);
            let rate = || finding("unit", |report| examine(&fake.machine(), &config, report));
            expect(&rate(), Rating::Missing, &format!("lacks the drop-in {name}.conf"), "ln -s");
            fake.put(&format!("etc/systemd/system/{UNIT}.d/{name}.conf"), &shipped(&format!("drop-ins/{name}.conf")));
            expect(&rate(), Rating::Ok, name, "");
        }
    }

    #[test]
    fn instance_has_its_own_drop_ins_and_those_of_the_template() {
        let template = include_str!("../../deploy/plimsoll@.service");
        for unit in [TEMPLATE, "plimsoll@books.service"] {
            let fake = FakeMachine::with(&[("usr/lib/systemd/system/plimsoll@.service", template)]);
            let mut config = Config { data_dir: "/var/lib/plimsoll@books".into(), ..Config::example(1, 3) };
            config.links = vec![LinkKind::Rdma];
            let rate = || finding("unit", |report| examine(&fake.machine(), &config, report));
            expect(&rate(), Rating::Missing, "plimsoll@books.service lacks", "plimsoll@books.service.d");
            fake.put(
                &format!("etc/systemd/system/{unit}.d/rdma.conf"),
                include_str!("../../deploy/drop-ins/rdma.conf"),
            );
            expect(&rate(), Rating::Ok, "rdma", "");
        }
    }
}
