//! Checks the repository, and repairs its damage as restic's troubleshooting guide does.
//!
//! Once the index lists only data that can be read, a backup of the living volume stores the rest again, which also heals earlier
//! backups. Each backup that still lacks data is tagged, and gets a salvaged copy without that data. It is removed only by
//! command, since lost files may return. Every step can be repeated.

use std::collections::BTreeSet;

use crate::catalog::{Backup, CONSISTENT, OF_COPY, OURS, ROOT, SALVAGED, TagChange};
use crate::cluster::{Outcome, listed};
use crate::job::Invocation;
use crate::record::{Claim, Maintenance};
use crate::refusal::Refusal;
use crate::restic::{Exit, FAILED, LOG_MAX, is_id};
use crate::run::Run;
use crate::volume;

/// A snapshot that lacks data.
#[derive(Debug, PartialEq)]
pub(crate) struct Loss {
    short_id: String,
    /// restic's lines about the files and directories.
    items: Vec<String>,
    /// Not even its root can be read. restic's repair would delete it.
    is_total: bool,
}

impl Loss {
    fn concerns(&self, backup: &Backup) -> bool {
        backup.short_id() == self.short_id
    }
}

impl Run {
    /// Returns restic's report if the repository is damaged. It takes no lock, so that it neither waits for others nor stops them.
    pub async fn check(&self, node: &str, options: &[&str]) -> Outcome<Option<Exit>> {
        self.progress("Checking the repository".to_owned());
        let exit = self.restic(Invocation::new(node, &[&["check"][..], options].concat()), false).await?;
        if exit.is_without_repository() {
            self.require_new_repository(node).await?;
        }
        // Damage has no exit code of its own.
        if exit.code != 0 && exit.log.contains("repository contains errors") {
            return Ok(Some(exit));
        }
        exit.success("check").map(|_| None)
    }

    /// The cause, if the `restore` has failed on the repository's data. Reading the backup again without writing it rules out
    /// the target, and a repository that responds before and afterwards rules out the network.
    pub async fn find_damage(&self, node: &str, backup: &Backup, restore: &Exit) -> Option<String> {
        if restore.shows_damage() {
            return Some(restore.cause());
        }
        let is_unwritable = ["no space left on device", "disk quota exceeded", "read-only file system"]
            .iter()
            .any(|sign| restore.log.contains(*sign));
        if restore.code != FAILED || is_unwritable || !self.is_listed(node, backup).await {
            return None;
        }
        self.progress(format!("Examining backup {}", backup.short_id()));
        let path = format!("{ROOT}/{}", backup.claim.name);
        let command = Invocation::new(node, &["dump", "--target=/dev/null", &backup.id, &path]);
        let read = self.restic(command, false).await.ok()?;
        (read.code == FAILED && self.is_listed(node, backup).await).then(|| read.cause())
    }

    async fn is_listed(&self, node: &str, backup: &Backup) -> bool {
        let all = Box::pin(self.backups_of(node, &backup.claim)).await;
        all.is_ok_and(|all| all.iter().flatten().any(|it| it.id == backup.id))
    }

    /// Orders a repair. Until then, the volume does not count on the backup.
    pub async fn record_damage(&self, node: &str, backup: &Backup) -> Outcome {
        if backup.is_damaged() {
            return Ok(());
        }
        self.cluster.update_state(&|state| state.needs_repair = true).await?;
        // A failed listing must not hide the damage.
        let Ok(Some(mut others)) = self.backups_of(node, &backup.claim).await else { return Ok(()) };
        others.retain(|it| it.id != backup.id);
        let Ok(volume) = self.cluster.volume(&backup.claim) else { return Ok(()) };
        self.cluster.record_backups_of(&volume, &others).await
    }

    /// Fails if damage remains.
    pub async fn repair(&self, node: &str, report: &Exit, order: Maintenance) -> Outcome {
        self.repair_index(node, report, order).await?;
        let before = self.list_whole(node).await?;
        let mut losses = self.losses(node, &before).await?;
        let claims = self.living_claims(&before, &losses);
        if !claims.is_empty() {
            // restic reports a parent that lacks data as an unreadable file.
            self.update(&claims, &|status| status.parent = None).await?;
            // The index is sound again, and these backups take turns with all others.
            *self.maintaining.lock() = None;
            if let Err(failure) = Box::pin(self.back_up(&claims, false)).await {
                self.result(format!("Not all lost data was stored again: {failure}"));
            }
            self.exclude_backups().await;
            losses = self.losses(node, &before).await?;
        }
        self.progress("Salvaging the damaged backups".to_owned());
        Box::pin(self.salvage(node, &losses)).await?;
        let mut damaged = self.list_whole(node).await?;
        self.cluster.record_backups(&damaged).await?;
        damaged.retain(Backup::is_damaged);
        if order.discards_damaged {
            let discarded = discardable(&damaged, &before, &self.cluster.namespace_uid("kube-system")?);
            self.for_ids(Invocation::writing(node, &["forget"]), "forget", &discarded).await?;
            damaged.retain(|backup| !discarded.contains(&backup.id));
        }
        if !damaged.is_empty() {
            let claims: BTreeSet<_> = damaged.into_iter().map(|backup| backup.claim).collect();
            return Err(Refusal::DamageRemains(claims.into_iter().collect()).into());
        }
        if let Some(report) = self.check(node, &[]).await? {
            report.success("check")?;
        }
        self.result("The repository was damaged, and is repaired".to_owned());
        Ok(())
    }

    /// It does not wait for a lock, since backups and restores would wait for it.
    pub async fn rebuild_index(&self, node: &str) -> Outcome {
        self.progress("Repairing the index of the repository".to_owned());
        let _exclusive = self.exclude_downloads().await?;
        let command = Invocation { gives_way: true, ..Invocation::writing(node, &["repair", "index"]) };
        self.restic(command, false).await?.success("repair index").map(drop)
    }

    async fn repair_index(&self, node: &str, report: &Exit, order: Maintenance) -> Outcome {
        self.rebuild_index(node).await?;
        let packs = packs_to_rewrite(report, order)?;
        let _exclusive = self.exclude_downloads().await?;
        let command = Invocation { gives_way: true, ..Invocation::writing(node, &["repair", "packs"]) };
        self.for_ids(command, "repair packs", &packs).await?;
        self.cluster.update_state(&|state| (state.needs_repair, state.has_broken_packs) = (false, false)).await
    }

    /// Of `all` backups, those that a cut log leaves out are examined one by one.
    async fn losses(&self, node: &str, all: &[Backup]) -> Outcome<Vec<Loss>> {
        self.progress("Finding the damaged backups".to_owned());
        let command = Invocation::new(node, &["repair", "snapshots", "--dry-run", &format!("--tag={OURS}")]);
        let log = self.restic(command, false).await?.success("repair snapshots")?.log;
        let mut losses = parse_losses(&log);
        let covered = covered_snapshots(&log);
        losses.retain(|loss| covered.contains(&loss.short_id));
        let left_out = ids(all, &|backup| !covered.contains(backup.short_id()));
        for id in left_out {
            let command = Invocation::new(node, &["repair", "snapshots", "--dry-run", &id]);
            let log = self.restic(command, false).await?.success("repair snapshots")?.log;
            let short_id = id.get(..8).unwrap_or(&id);
            // The rotation of the log may have removed the heading.
            let found = parse_losses(&format!("snapshot {short_id} of\n{log}"));
            if found.is_empty() && !covered_snapshots(&log).contains(short_id) {
                return Err(Refusal::NotExamined { backup: short_id.to_owned() }.into());
            }
            losses.extend(found);
        }
        Ok(losses)
    }

    /// The claims that may still have what newly damaged backups lack.
    fn living_claims(&self, all: &[Backup], losses: &[Loss]) -> Vec<Claim> {
        let damaged = all.iter().filter(|it| !it.is_damaged() && losses.iter().any(|loss| loss.concerns(it)));
        let claims: BTreeSet<_> = damaged.map(|backup| backup.claim.clone()).collect();
        claims.into_iter().filter(|claim| self.cluster.volume(claim).is_ok_and(|it| it.is_wanted())).collect()
    }

    /// Afterwards exactly the backups with `losses` are tagged as damaged.
    pub async fn salvage(&self, node: &str, losses: &[Loss]) -> Outcome {
        let all = self.list_whole(node).await?;
        for loss in losses {
            let Some(Backup { claim, time, .. }) = all.iter().find(|backup| loss.concerns(backup)) else { continue };
            let items = crate::node::bounded(&listed(&loss.items));
            self.result(format!("The backup of {time:.0} in the namespace {} is damaged: {items}", claim.namespace));
        }
        let is_lacking = |backup: &Backup| losses.iter().any(|loss| loss.concerns(backup));
        let needs_copy = |backup: &Backup| {
            let is_copy = |it: &Backup| it.is_salvaged && it.origin == backup.origin && it.time == backup.time;
            !backup.is_damaged()
                && losses.iter().any(|loss| loss.concerns(backup) && !loss.is_total)
                && !all.iter().any(|it| is_copy(it) && !is_lacking(it))
        };
        let to_copy = ids(&all, &needs_copy);
        self.for_ids(Invocation::writing(node, &["repair", "snapshots"]), "repair snapshots", &to_copy).await?;
        let mistagged: Vec<Backup> = all.iter().filter(|it| is_lacking(it) != it.is_damaged()).cloned().collect();
        if !mistagged.iter().all(Backup::is_damaged) {
            // The copies inherit the tags, by which earlier releases and people choose a backup.
            let mut command = tag_command(node, TagChange { add: &[OF_COPY], remove: &[CONSISTENT] });
            command.arguments.push(format!("--tag={OURS},{SALVAGED}"));
            self.restic(command, false).await?.success("tag")?;
        }
        let changes: BTreeSet<_> = mistagged.iter().map(Backup::damage_toggle).collect();
        for change in changes {
            let changed = ids(&mistagged, &|backup| backup.damage_toggle() == change);
            self.for_ids(tag_command(node, change), "tag", &changed).await?;
        }
        Ok(())
    }
}

impl Backup {
    /// Whether a check has found that the repository lacks some of its data.
    pub fn is_damaged(&self) -> bool {
        self.state == volume::Outcome::Failed
    }
}

impl Exit {
    /// The IDs of the packs in which a check could not read all data.
    pub fn broken_packs(&self) -> Vec<String> {
        self.messages().filter_map(|it| it.broken_packs).flatten().filter(|id| is_id(id)).collect()
    }

    /// Whether a check may have found missing or broken packs. Data that the index does not list is no danger to new backups.
    pub fn may_concern_packs(&self) -> bool {
        self.log.lines().count() >= LOG_MAX.0 || self.log.contains("pack ") || !self.broken_packs().is_empty()
    }

    /// Whether the log of a restore proves damage, which saves reading the backup again.
    fn shows_damage(&self) -> bool {
        const SIGNS: [&str; 5] = [
            "ciphertext verification failed",
            "Unknown blob",
            "not found in repository",
            "open /repository/data/",
            "The specified key does not exist",
        ];
        self.code != 0 && SIGNS.iter().any(|sign| self.log.contains(*sign))
    }
}

/// `restic repair packs` deletes what it cannot read, even if the error would pass. So neither the schedule nor a plain
/// `coracle volume check` runs it.
fn packs_to_rewrite(report: &Exit, order: Maintenance) -> Outcome<Vec<String>> {
    let packs = report.broken_packs();
    if packs.is_empty() || order.reads_all || order.discards_damaged {
        Ok(packs)
    } else {
        Err(Refusal::BrokenPacks(packs).into())
    }
}

fn tag_command(node: &str, change: TagChange) -> Invocation {
    let mut command = Invocation::writing(node, &["tag"]);
    command.arguments.extend(change.add.iter().map(|tag| format!("--add={tag}")));
    command.arguments.extend(change.remove.iter().map(|tag| format!("--remove={tag}")));
    command
}

fn ids(all: &[Backup], is_wanted: &(dyn Fn(&Backup) -> bool + Sync)) -> Vec<String> {
    let ids: BTreeSet<_> = all.iter().filter(|backup| is_wanted(backup)).map(|backup| backup.id.clone()).collect();
    ids.into_iter().collect()
}

/// The `damaged` backups of this `cluster` that the administrator could know of `before` this check.
fn discardable(damaged: &[Backup], before: &[Backup], cluster: &str) -> Vec<String> {
    let known = ids(before, &Backup::is_damaged);
    ids(damaged, &|backup| backup.origin.cluster == cluster && known.contains(&backup.id))
}

/// The short IDs of the snapshots whose whole report is in the log of a dry run.
fn covered_snapshots(log: &str) -> BTreeSet<String> {
    let headings = log.lines().rev().filter_map(|line| line.strip_prefix("snapshot ")?.split_once(' '));
    let is_cut = log.len() >= LOG_MAX.1;
    headings.skip(usize::from(is_cut)).map(|(id, _)| id.to_owned()).collect()
}

/// Reads the output of `restic repair snapshots --dry-run`, which has no JSON form.
fn parse_losses(log: &str) -> Vec<Loss> {
    let mut all: Vec<Loss> = Vec::new();
    for line in log.lines() {
        if let Some((id, _)) = line.strip_prefix("snapshot ").and_then(|rest| rest.split_once(' ')) {
            all.push(Loss { short_id: id.to_owned(), items: Vec::new(), is_total: false });
        } else if let Some(loss) = all.last_mut() {
            loss.is_total |= line.starts_with("would delete");
            if let Some((item, change)) = line.strip_prefix("  ").and_then(|rest| rest.rsplit_once(": "))
                && change != "fixed incorrect size"
            {
                loss.items.push(item.to_owned());
            }
        }
    }
    all.retain(|loss| loss.is_total || !loss.items.is_empty());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_backups_that_an_earlier_check_has_reported_are_discarded() {
        let damaged = ["01-01T00", "01-02T00"].map(|time| crate::testing::backup(time, volume::Outcome::Failed));
        assert_eq!(discardable(&damaged, &damaged[..1], "c"), ["01-01T00"]);
        assert!(discardable(&damaged, &damaged, "other").is_empty());
    }

    #[test]
    fn broken_packs_are_rewritten_only_on_request() {
        let id = "a".repeat(64);
        let report = Exit { code: 1, log: serde_json::json!({"broken_packs": [id]}).to_string() };
        let scheduled = Maintenance::default();
        let plain = Maintenance { must_check: true, ..scheduled };
        for order in [scheduled, plain] {
            assert!(packs_to_rewrite(&report, order).unwrap_err().to_string().contains(&id));
        }
        assert_eq!(packs_to_rewrite(&report, Maintenance { reads_all: true, ..plain }).unwrap(), [id]);
        assert!(packs_to_rewrite(&Exit { code: 1, log: String::new() }, scheduled).unwrap().is_empty());
    }

    #[test]
    fn a_cut_log_does_not_cover_its_last_snapshot() {
        let log = "snapshot 11111111 of\nsnapshot 22222222 of\n";
        assert_eq!(listed(covered_snapshots(log)), "11111111, 22222222");
        assert_eq!(listed(covered_snapshots(&(log.to_owned() + &"x".repeat(LOG_MAX.1)))), "11111111");
    }

    #[test]
    fn only_snapshots_that_lack_data_are_losses() {
        let log = r#"
snapshot 00000000 of [/volumes/a] at 2026-01-02 07:15:26 +0000 UTC by coracle-1@shop

snapshot 11111111 of [/volumes/a] at 2026-01-03 07:15:26 +0000 UTC by coracle-1@shop
  file "/volumes/a/b: c": removed missing content
would save new snapshot

snapshot 22222222 of [/volumes/a] at 2026-01-04 07:15:26 +0000 UTC by coracle-1@shop
  dir "/": not readable
would delete empty snapshot

would modify 2 snapshots"#;
        let loss = |id: &str, item: &str, is_total| Loss { short_id: id.into(), items: vec![item.into()], is_total };
        assert_eq!(
            parse_losses(log),
            [loss("11111111", r#"file "/volumes/a/b: c""#, false), loss("22222222", r#"dir "/""#, true)]
        );
    }
}
