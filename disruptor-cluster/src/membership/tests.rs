//! Tests nodes of different releases on real sockets. The public API is tested in `tests/members.rs`.

use std::time::Duration;

use super::{Error, Membership, Settings};

#[test]
fn nodes_of_different_wire_versions_refuse_each_other_and_name_the_step() {
    let start = |name: &str, format| {
        let settings = Settings::new(name, "127.0.0.1:0".parse().unwrap());
        Membership::start(Settings { format, ..settings }).unwrap()
    };
    let old = start("old", 1);
    let new = start("new", 3);
    for (joining, seed) in [(&old, &new), (&new, &old)] {
        let error = joining.join(&seed.address().to_string(), Duration::from_secs(3_600)).unwrap_err();
        let Error::Format { address, theirs, ours } = &error else { panic!("{error}") };
        assert_eq!(*address, seed.address());
        assert_ne!(theirs, ours);
        assert!(error.to_string().contains("stop all servers, then start all"), "{error}");
        assert_eq!(joining.members().len(), 1);
    }
}
