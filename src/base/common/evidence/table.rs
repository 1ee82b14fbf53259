//! Counters with a bound for each namespace and for all.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The bounds of a [`Table`].
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Rows of one namespace. They are searched in order, so this should not exceed a few hundred.
    pub per_namespace: usize,
    pub total: usize,
    /// How long a row is kept after its last update.
    pub expiry: Duration,
}

struct Row<K, V> {
    key: K,
    value: V,
    updated: Instant,
}

/// Values by namespace and key. An empty table allocates nothing.
///
/// A new row of a full namespace replaces that namespace's stalest. In a full table, it replaces the stalest row of the largest
/// namespace, so that no tenant displaces one that has fewer rows.
pub struct Table<K, V> {
    limits: Limits,
    namespaces: HashMap<String, Vec<Row<K, V>>>,
    rows: usize,
}

impl<K: PartialEq, V: Default> Table<K, V> {
    pub fn new(limits: Limits) -> Self {
        Self { limits, namespaces: HashMap::new(), rows: 0 }
    }

    /// Returns the value of a row for an update. A row that is new or has expired has the default value.
    pub fn update(&mut self, namespace: &str, key: K, now: Instant) -> &mut V {
        let found = self.namespaces.get(namespace).and_then(|rows| rows.iter().position(|row| row.key == key));
        if found.is_none() {
            self.make_room(namespace);
            self.rows += 1;
        }
        let rows = self.namespaces.entry(namespace.to_owned()).or_default();
        let index = found.unwrap_or(rows.len());
        if found.is_none() {
            rows.push(Row { key, value: V::default(), updated: now });
        }
        let row = &mut rows[index];
        if now.saturating_duration_since(row.updated) > self.limits.expiry {
            row.value = V::default();
        }
        row.updated = now;
        &mut row.value
    }

    /// Frees the rows that have expired.
    pub fn expire(&mut self, now: Instant) {
        let expiry = self.limits.expiry;
        self.namespaces.retain(|_, rows| {
            rows.retain(|row| now.saturating_duration_since(row.updated) <= expiry);
            !rows.is_empty()
        });
        self.namespaces.shrink_to_fit();
        self.rows = self.namespaces.values().map(Vec::len).sum();
    }

    /// Returns the namespace, key, value and time since the last update of each row that has not expired.
    pub fn rows(&mut self, now: Instant) -> impl Iterator<Item = (&str, &K, &V, Duration)> {
        self.expire(now);
        self.namespaces.iter().flat_map(move |(namespace, rows)| {
            let age = move |row: &Row<K, V>| now.saturating_duration_since(row.updated);
            rows.iter().map(move |row| (namespace.as_str(), &row.key, &row.value, age(row)))
        })
    }

    fn make_room(&mut self, namespace: &str) {
        let own = self.namespaces.get(namespace).map_or(0, Vec::len);
        if own >= self.limits.per_namespace {
            self.remove_stalest(namespace);
        } else if self.rows >= self.limits.total {
            let largest = self.namespaces.iter().max_by_key(|(name, rows)| (rows.len(), *name == namespace));
            let largest = largest.map(|(name, _)| name.clone()).unwrap_or_default();
            self.remove_stalest(&largest);
        }
    }

    fn remove_stalest(&mut self, namespace: &str) {
        let Some(rows) = self.namespaces.get_mut(namespace) else { return };
        let Some(stalest) = (0..rows.len()).min_by_key(|&index| rows[index].updated) else { return };
        rows.swap_remove(stalest);
        self.rows -= 1;
        if rows.is_empty() {
            self.namespaces.remove(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { per_namespace: 3, total: 4, expiry: Duration::from_secs(60) };

    fn listed(table: &mut Table<u64, u32>, now: Instant) -> Vec<String> {
        let rows = table.rows(now).map(|(namespace, key, value, _)| format!("{namespace}/{key}={value}"));
        let mut rows: Vec<String> = rows.collect();
        rows.sort();
        rows
    }

    #[test]
    fn the_largest_namespace_gives_way_with_its_stalest_row() {
        let mut table = Table::new(LIMITS);
        let start = Instant::now();
        *table.update("quiet", 0, start) += 1;
        for key in 1..=9 {
            *table.update("noisy", key, start + Duration::from_secs(key)) += 1;
        }
        assert_eq!(listed(&mut table, start), ["noisy/7=1", "noisy/8=1", "noisy/9=1", "quiet/0=1"]);
        *table.update("new", 0, start + Duration::from_secs(10)) += 1;
        assert_eq!(listed(&mut table, start), ["new/0=1", "noisy/8=1", "noisy/9=1", "quiet/0=1"]);
    }

    #[test]
    fn a_row_counts_until_it_expires() {
        let mut table = Table::new(LIMITS);
        let start = Instant::now();
        *table.update("shop", 0, start) += 1;
        *table.update("shop", 0, start) += 1;
        *table.update("shop", 1, start) += 1;
        assert_eq!(listed(&mut table, start), ["shop/0=2", "shop/1=1"]);
        let later = start + 2 * LIMITS.expiry;
        *table.update("shop", 0, later) += 1;
        assert_eq!(listed(&mut table, later), ["shop/0=1"]);
    }
}
