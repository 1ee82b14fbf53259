//! The steps of a seed: one of 60 orders, two homes of the database, two destinations, and three victims for each of two accidents.

use rand::prelude::*;

/// Where the database starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Home {
    Server,
    Agent,
}

/// Where the backups go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    Folder,
    Minio,
}

/// A machine, by what it does when its accident begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Leader,
    Database,
    Agent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Backup,
    FullDisk(Victim),
    DeadMachine(Victim),
    RollingRestart,
    /// The recovery uses the backup, however much has happened since.
    LossOfAllMachines,
}

#[derive(Debug)]
pub struct Plan {
    pub home: Home,
    pub destination: Destination,
    pub steps: Vec<Step>,
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        let mut random = StdRng::seed_from_u64(seed);
        let home = *[Home::Server, Home::Agent].choose(&mut random).unwrap();
        let mut victim = || *[Victim::Leader, Victim::Database, Victim::Agent].choose(&mut random).unwrap();
        let mut steps = vec![
            Step::Backup,
            Step::FullDisk(victim()),
            Step::DeadMachine(victim()),
            Step::RollingRestart,
            Step::LossOfAllMachines,
        ];
        steps.shuffle(&mut random);
        let position = |wanted| steps.iter().position(|step| *step == wanted).unwrap();
        let (backup, loss) = (position(Step::Backup), position(Step::LossOfAllMachines));
        if loss < backup {
            steps.swap(loss, backup);
        }
        // Backups must still work after all that has happened.
        steps.push(Step::Backup);
        let destination = match std::env::var("DESTINATION").as_deref() {
            Ok("folder") => Destination::Folder,
            Ok("minio") => Destination::Minio,
            Ok(other) => panic!("DESTINATION is {other:?}, expected folder or minio"),
            Err(_) => *[Destination::Folder, Destination::Minio].choose(&mut random).unwrap(),
        };
        Plan { home, destination, steps }
    }
}
