//! The parser of scenario files, and valid samples for it. The fuzz target in `tests/fuzz` includes this file too.

use simulations::workloads::scenario::Scenario;

pub(crate) fn parse(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| Scenario::parse("own.toml", text).is_ok())
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let parts = [
        "zones=2\nracks=2\ncpus=0.5\nmemory='1GiB'",
        "[[hosts]]\nname='b'\njoins='9s'",
        "[[services]]\nname='a'\nreplicas=6\ncopies=1",
        "[[services]]\nname='a'\nscale='2..9'\ncpus=1.0\nload=2.0",
        "[[timeline]]\nat='3s'\ndo='crash'\non='30%'\nfor='2s'",
        "[[timeline]]\nat='3s'\ndo='reboot'\non=2\nevery='9s'\ntimes=3",
        "[[timeline]]\nat='3s'\ndo='clock'\non='all'\nby='-1h'\napart='1s'",
        "[[timeline]]\nat='3s'\ndo='link'\nfrom=1\nto='2 of all'\nloss='5%'",
        "[network]\ndelay=['1us','2ms']",
        "[churn]\nfaults=['crash']\npause='9s'",
        "[expect]\nrunning_at_end='99.5%'",
    ];
    parts.map(|part| format!("duration='2m'\n[[hosts]]\ncount=4\n{part}").into_bytes()).to_vec()
}
