//! Counts flights by airline.

use std::collections::BTreeMap;
use std::fmt;

use crate::flight::{Carrier, Flight};

/// The flights of each airline.
#[derive(Default)]
pub(crate) struct Table {
    carriers: BTreeMap<Carrier, Counts>,
    total: Counts,
    pub(crate) malformed: u64,
}

#[derive(Default)]
struct Counts {
    flights: u64,
    cancelled: u64,
    /// The total delay of the flights that weren't cancelled, in minutes.
    delay: i64,
}

impl Table {
    /// Counts a flight, or a malformed row.
    pub(crate) fn add(&mut self, flight: &Option<Flight>) {
        let Some(flight) = flight else {
            self.malformed += 1;
            return;
        };
        for counts in [self.carriers.entry(flight.carrier).or_default(), &mut self.total] {
            counts.flights += 1;
            match flight.dep_delay {
                Some(minutes) => counts.delay += i64::from(minutes),
                None => counts.cancelled += 1,
            }
        }
    }

    /// Returns the number of rows counted, including malformed rows.
    pub(crate) fn events(&self) -> u64 {
        self.total.flights + self.malformed
    }

    /// Returns the totals as `name=value` pairs.
    pub(crate) fn summary(&self) -> String {
        let malformed =
            if self.malformed > 0 { format!(" malformed={}", self.malformed) } else { String::new() };
        format!("cancelled={} mean_dep_delay={}{malformed}", self.total.cancelled, self.total.mean(4))
    }
}

impl Counts {
    /// Returns the mean delay of the flights that left, or `NA` if none did.
    fn mean(&self, decimals: usize) -> String {
        match self.flights - self.cancelled {
            0 => "NA".to_owned(),
            departures => format!("{:.decimals$}", self.delay as f64 / departures as f64),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "carrier    flights  cancelled  mean dep delay (min)")?;
        let carriers = self.carriers.iter().map(|(carrier, counts)| (str::from_utf8(carrier), counts));
        for (name, counts) in carriers.chain([(Ok("total"), &self.total)]) {
            let Counts { flights, cancelled, .. } = counts;
            writeln!(f, "{:<8} {flights:>9} {cancelled:>10} {:>21}", name.unwrap_or("?"), counts.mean(2))?;
        }
        Ok(())
    }
}
