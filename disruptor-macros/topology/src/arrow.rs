//! The syntax tree of a chain such as `a -> (b, c) -> d`. The macro and the builder both use it.
//!
//! `N` is the type of a name: either an identifier with a span, or a string with a range. `C` is the type of
//! a shard's count.

/// Steps that run one after the other: `a -> (b, c) -> d`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seq<N, C> {
    /// The steps, in order.
    pub steps: Vec<Step<N, C>>,
}

/// One step of a sequence: what a chain has between two arrows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<N, C> {
    /// Units that run one after the other on one thread: `a + b`. A plain stage is a single unit.
    Fused(Vec<Unit<N, C>>),
    /// Branches that run in parallel: `(a, b -> c)`.
    Group(Vec<Seq<N, C>>),
}

/// One stage, or a shard: several workers that share the events of one stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unit<N, C> {
    /// A stage: `a`.
    Stage(N),
    /// A shard: `[worker; count]`.
    Shard {
        /// The stage that each worker runs.
        worker: N,
        /// The number of workers.
        count: C,
    },
}

impl<N, C> Unit<N, C> {
    /// Returns the name of the stage, or of the shard's worker.
    pub fn name(&self) -> &N {
        match self {
            Self::Stage(name) | Self::Shard { worker: name, .. } => name,
        }
    }
}

impl<N, C> Seq<N, C> {
    /// Calls `see` for every step, in source order. A group is visited before the steps inside it.
    pub fn visit<'a>(&'a self, see: &mut dyn FnMut(&'a Step<N, C>)) {
        for step in &self.steps {
            see(step);
            if let Step::Group(branches) = step {
                for branch in branches {
                    branch.visit(see);
                }
            }
        }
    }

    /// Returns every name, in the order in which they are written. A name that is written twice appears
    /// twice.
    #[must_use]
    pub fn names(&self) -> Vec<&N> {
        let mut names = Vec::new();
        self.visit(&mut |step| {
            if let Step::Fused(units) = step {
                for unit in units {
                    names.push(unit.name());
                }
            }
        });
        names
    }

    /// Returns a copy of the tree whose names and counts are mapped by the two closures.
    pub fn map<M, D>(&self, name: &mut dyn FnMut(&N) -> M, count: &mut dyn FnMut(&C) -> D) -> Seq<M, D> {
        let mut steps = Vec::new();
        for step in &self.steps {
            steps.push(step.map(name, count));
        }
        Seq { steps }
    }
}

impl<N, C> Step<N, C> {
    /// Like [`Seq::map`], for one step.
    fn map<M, D>(&self, name: &mut dyn FnMut(&N) -> M, count: &mut dyn FnMut(&C) -> D) -> Step<M, D> {
        match self {
            Self::Fused(units) => {
                let mut changed = Vec::new();
                for unit in units {
                    changed.push(match unit {
                        Unit::Stage(stage) => Unit::Stage(name(stage)),
                        Unit::Shard { worker, count: many } => {
                            Unit::Shard { worker: name(worker), count: count(many) }
                        }
                    });
                }
                Step::Fused(changed)
            }
            Self::Group(branches) => {
                let mut changed = Vec::new();
                for branch in branches {
                    changed.push(branch.map(name, count));
                }
                Step::Group(changed)
            }
        }
    }
}

impl<N: Clone, C> Seq<N, C> {
    /// Returns the arrows: one from every exit of a step to every entry of the next step.
    ///
    /// A group's entries and exits are those of all its branches. `a + b` is treated as `a -> b`, so its
    /// entry is `a` and its exit is `b`. An arrow that is written twice is returned twice.
    #[must_use]
    pub fn edges(&self) -> Vec<(N, N)> {
        let mut edges = Vec::new();
        self.connect(&mut edges);
        edges
    }

    /// Adds the arrows of the sequence to `edges`. Returns the sequence's entries and exits.
    fn connect<'a>(&'a self, edges: &mut Vec<(N, N)>) -> (Vec<&'a N>, Vec<&'a N>) {
        let mut ends: Option<(Vec<&N>, Vec<&N>)> = None;
        for step in &self.steps {
            let (entries, exits) = step.connect(edges);
            ends = match ends {
                None => Some((entries, exits)),
                Some((first, before)) => {
                    for from in before {
                        for &to in &entries {
                            edges.push((from.clone(), to.clone()));
                        }
                    }
                    Some((first, exits))
                }
            };
        }
        ends.unwrap_or_default()
    }
}

impl<N: Clone, C> Step<N, C> {
    /// Like [`Seq::connect`], for one step.
    fn connect<'a>(&'a self, edges: &mut Vec<(N, N)>) -> (Vec<&'a N>, Vec<&'a N>) {
        match self {
            Self::Fused(units) => {
                for pair in units.windows(2) {
                    edges.push((pair[0].name().clone(), pair[1].name().clone()));
                }
                match &units[..] {
                    [] => (Vec::new(), Vec::new()),
                    [first, ..] => (vec![first.name()], vec![units[units.len() - 1].name()]),
                }
            }
            Self::Group(branches) => {
                let (mut entries, mut exits) = (Vec::new(), Vec::new());
                for branch in branches {
                    let (first, last) = branch.connect(edges);
                    entries.extend(first);
                    exits.extend(last);
                }
                (entries, exits)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Tree = Seq<char, u8>;

    fn stage(name: char) -> Step<char, u8> {
        Step::Fused(vec![Unit::Stage(name)])
    }

    fn seq(steps: impl IntoIterator<Item = Step<char, u8>>) -> Tree {
        Seq { steps: steps.into_iter().collect() }
    }

    fn edges(tree: &Tree) -> String {
        tree.edges().iter().map(|(from, to)| format!("{from}{to}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn exits_meet_entries_in_all_pairs() {
        // (a, b -> c) -> (d, e) -> f
        let left = Step::Group(vec![seq([stage('a')]), seq([stage('b'), stage('c')])]);
        let right = Step::Group(vec![seq([stage('d')]), seq([stage('e')])]);
        let tree = seq([left, right, stage('f')]);
        assert_eq!(edges(&tree), "bc ad ae cd ce df ef");
        assert_eq!(tree.names().into_iter().collect::<String>(), "abcdef");
    }

    #[test]
    fn fused_units_are_entered_at_the_first_and_left_at_the_last() {
        // a -> b + [c; 2] -> d
        let fused = Step::Fused(vec![Unit::Stage('b'), Unit::Shard { worker: 'c', count: 2 }]);
        let tree = seq([stage('a'), fused, stage('d')]);
        assert_eq!(edges(&tree), "bc ab cd");
        assert_eq!(tree.names().into_iter().collect::<String>(), "abcd");
    }

    #[test]
    fn names_can_be_changed() {
        let tree = seq([stage('a'), Step::Group(vec![seq([stage('b')])])]);
        assert_eq!(edges(&tree.map(&mut char::to_ascii_uppercase, &mut |&count| count)), "AB");
    }

    #[test]
    fn nothing_has_no_arrows() {
        assert_eq!(edges(&seq([])), "");
        assert_eq!(edges(&seq([stage('a'), Step::Group(vec![]), stage('b')])), "");
    }
}
