//! Writes the file that the input of `orders` follows.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::name_of;
use crate::cluster::finding::check;
use crate::cluster::model::ORDERS;
use crate::cluster::server::INPUT;
use crate::cluster::{Cluster, Skipped};
use crate::tracer::tasks::{announce, sleep};

/// By this time, all servers should know that the input is blocked.
const ALERT_TIME: Duration = Duration::from_secs(6);

impl Cluster {
    fn input_path(&self) -> PathBuf {
        self.machines.shared.root.join(&INPUT["/shared/".len()..])
    }

    fn change_input(&self, change: impl FnOnce(&mut File) -> std::io::Result<()>) {
        let path = self.input_path();
        let mut file = File::options().create(true).append(true).open(&path).expect("the disk has room");
        change(&mut file).expect("the disk has room");
        for changed in [&path, path.parent().expect("it is in a directory")] {
            self.machines.shared.touch(changed, self.clients.wall_time()).expect("it exists");
        }
    }

    pub(super) fn append_to_input(&self) {
        let line = json!({"line": self.next_number()});
        self.note_sent(&name_of(&line));
        self.load.input_lines.borrow_mut().push(name_of(&line));
        self.change_input(|file| writeln!(file, "{line}"));
    }

    /// Even a new pipeline reads the present file from its start.
    pub(in crate::cluster) fn expect_input(&self) {
        let mut model = self.model_mut();
        self.load.input_lines.borrow().iter().for_each(|name| model.log(ORDERS).expect(name));
    }

    pub(in crate::cluster) fn rotate_input(&self) -> Result<(), Skipped> {
        if !self.setup.input {
            return Err("there is no input");
        }
        self.append_to_input();
        // An input ignores rotated files that are older than itself.
        if !self.unsettled.get().definitions {
            self.expect_input();
        }
        self.load.input_lines.take();
        let path = self.input_path();
        fs::rename(&path, format!("{}.{}", path.display(), self.next_number())).expect("the file exists");
        self.append_to_input();
        Ok(())
    }

    pub(in crate::cluster) async fn spoil_input(&self) -> Result<(), Skipped> {
        if !self.setup.input {
            return Err("there is no input");
        }
        self.load.is_resting.set(true);
        self.append_to_input();
        let length = fs::metadata(self.input_path()).expect("the file exists").len();
        self.change_input(|file| writeln!(file, "{{not JSON"));
        sleep(ALERT_TIME).await;
        for server in self.members() {
            let ran = self.command(server, "check").await;
            self.note(check!(
                !ran.is_ok() || !self.is_whole.get(),
                FalseExit,
                "the input is blocked, but {server} has {ran}"
            ));
        }
        self.change_input(|file| file.set_len(length));
        self.load.is_resting.set(false);
        announce();
        Ok(())
    }
}
