//! The fast path. Most filters read only a few fields of the event, as `.side == "sell" and .price < 200`
//! does. For such a filter, only those fields are parsed into values, and the normal evaluator runs on them.

use crate::limits::deeper;
use crate::tree::{Constant, Id, Node, Tree};

/// The maximum number of fields that the fast path reads.
pub(crate) const MAX_FIELDS: usize = 8;

/// If a filter uses its input only as `.key`, turns those nodes into [`Node::Field`], and returns the keys.
pub(crate) fn extract(tree: &mut Tree, root: Id) -> Option<Vec<String>> {
    let mut uses = Vec::new();
    find(tree, root, &mut uses)?;
    let mut keys: Vec<_> = uses.iter().map(|(_, _, name)| name.clone()).collect();
    keys.sort_unstable();
    keys.dedup();
    if keys.len() > MAX_FIELDS {
        return None;
    }
    for (id, key, name) in uses {
        tree.nodes[id] = Node::Field { slot: keys.partition_point(|other| *other < name), key };
    }
    Some(keys)
}

/// Visits the nodes whose input is the event. Fails if any of them may need the whole event.
fn find(tree: &Tree, id: Id, uses: &mut Vec<(Id, Id, String)>) -> Option<()> {
    let parts = match &tree.nodes[id] {
        Node::Constant(_) | Node::Variable(_) | Node::Metadata(_) => Vec::new(),
        Node::Index { target, key, is_optional } => match (&tree.nodes[*target], &tree.nodes[*key]) {
            (Node::Identity, Node::Constant(Constant::String(name))) if !is_optional => {
                uses.push((id, *key, name.clone()));
                Vec::new()
            }
            _ => vec![*target, *key],
        },
        Node::Iterate { target: first, .. }
        | Node::Array(first)
        | Node::Pipe(first, _)
        | Node::Try { body: first, .. } => vec![*first],
        Node::Binary(_, left, right)
        | Node::Alternative(left, right)
        | Node::Bind { source: left, body: right, .. }
        | Node::Fold { source: left, start: right, .. } => vec![*left, *right],
        Node::If { condition, then, otherwise } => vec![*condition, *then, *otherwise],
        Node::Object(members) => {
            members.iter().flat_map(|(key, value)| [Some(*key), *value]).collect::<Option<_>>()?
        }
        Node::Comma(parts) => parts.clone(),
        _ => return None,
    };
    parts.into_iter().try_for_each(|part| deeper(|| find(tree, part, uses)))
}
