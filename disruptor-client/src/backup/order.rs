//! Groups the pipelines that publish to each other.

use std::collections::HashMap;

/// Takes the name and the targets of each pipeline. Returns the indexes of each set of connected pipelines.
/// Within a set, each pipeline comes after its targets.
pub(super) fn connected(pipelines: &[(&str, &[String])]) -> Vec<Vec<usize>> {
    let indexes: HashMap<_, _> = pipelines.iter().enumerate().map(|(index, it)| (it.0, index)).collect();
    let find = |names: &[String]| names.iter().filter_map(|it| indexes.get(&**it).copied()).collect();
    let targets: Vec<Vec<usize>> = pipelines.iter().map(|(_, targets)| find(targets)).collect();
    let mut neighbours = targets.clone();
    for (source, targets) in targets.iter().enumerate() {
        targets.iter().for_each(|target| neighbours[*target].push(source));
    }
    let (mut is_grouped, mut is_sorted) = (vec![false; pipelines.len()], vec![false; pipelines.len()]);
    let sets = (0..pipelines.len()).map(|start| {
        let members = visit(start, &neighbours, &mut is_grouped);
        members.into_iter().flat_map(|member| visit(member, &targets, &mut is_sorted)).collect::<Vec<_>>()
    });
    sets.filter(|set| !set.is_empty()).collect()
}

/// Returns the unvisited nodes that can be reached from `start`, in depth-first postorder.
fn visit(start: usize, edges: &[Vec<usize>], is_visited: &mut [bool]) -> Vec<usize> {
    let (mut order, mut path) = (Vec::new(), Vec::new());
    if !std::mem::replace(&mut is_visited[start], true) {
        path.push((start, edges[start].iter()));
    }
    while let Some((node, rest)) = path.last_mut() {
        match rest.find(|next| !std::mem::replace(&mut is_visited[**next], true)) {
            Some(&next) => path.push((next, edges[next].iter())),
            None => {
                order.push(*node);
                path.pop();
            }
        }
    }
    order
}

#[test]
fn targets_come_before_their_sources_and_unconnected_pipelines_stay_apart() {
    let to = |names: &[&str]| names.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
    let targets = [to(&["c", "d"]), to(&["missing"]), to(&["d"]), to(&[]), to(&["a"])];
    let pipelines: Vec<_> =
        ["a", "b", "c", "d", "e"].into_iter().zip(targets.iter().map(Vec::as_slice)).collect();
    assert_eq!(connected(&pipelines), [vec![3, 2, 0, 4], vec![1]]);
}
