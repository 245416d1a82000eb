//! [`Graph`]: a directed graph and its strongly connected components, by Tarjan's algorithm without recursion.

const NONE: u32 = u32::MAX;

/// Nodes are numbers. The table's limit of names keeps them and the edges far below [`NONE`].
#[derive(Debug, Default)]
pub(crate) struct Graph {
    /// For each node.
    last_edge: Vec<u32>,
    /// The target of each edge, and the edge before it from the same node.
    edges: Vec<(u32, u32)>,
}

pub(crate) struct Components {
    /// The number of each node's component. No edge leads to a larger one.
    pub(crate) of_node: Vec<u32>,
    /// All nodes, by the numbers of their components.
    in_order: Vec<u32>,
}

impl Graph {
    pub(crate) fn add_node(&mut self) -> usize {
        self.last_edge.push(NONE);
        self.last_edge.len() - 1
    }

    pub(crate) fn add_edge(&mut self, from: usize, to: usize) {
        self.edges.push((to as u32, self.last_edge[from]));
        self.last_edge[from] = (self.edges.len() - 1) as u32;
    }

    pub(crate) fn successors(&self, node: usize) -> impl Iterator<Item = usize> {
        let edge = |number: u32| self.edges.get(number as usize);
        std::iter::successors(edge(self.last_edge[node]), move |(_, before)| edge(*before))
            .map(|(to, _)| *to as usize)
    }

    pub(crate) fn components(&self) -> Components {
        let count = self.last_edge.len();
        let mut found = Components { of_node: vec![NONE; count], in_order: Vec::with_capacity(count) };
        // The visited nodes without a component, and for each node the lowest place among them that it is known to reach.
        let mut open: Vec<u32> = Vec::new();
        let mut lowest = vec![NONE; count];
        // Each node of the present path, with its place in `open` and its next edge.
        let mut path: Vec<(usize, u32, u32)> = Vec::new();

        for root in 0..count {
            let mut unvisited = (lowest[root] == NONE).then_some(root);
            loop {
                if let Some(node) = unvisited.take() {
                    lowest[node] = open.len() as u32;
                    path.push((node, lowest[node], self.last_edge[node]));
                    open.push(node as u32);
                }
                let Some(&mut (node, place, ref mut edge)) = path.last_mut() else { break };

                // An edge to an unvisited node is looked at again when the path returns from there.
                if let Some(&(to, before)) = self.edges.get(*edge as usize) {
                    let to = to as usize;
                    if lowest[to] == NONE {
                        unvisited = Some(to);
                        continue;
                    }
                    if found.of_node[to] == NONE {
                        lowest[node] = lowest[node].min(lowest[to]);
                    }
                    *edge = before;
                    continue;
                }

                // A node that reaches no earlier open one is the first of its component.
                path.pop();
                if lowest[node] == place {
                    let number = found.in_order.len() as u32;
                    for member in open.drain(place as usize..) {
                        found.of_node[member as usize] = number;
                        found.in_order.push(member);
                    }
                }
            }
        }
        found
    }
}

impl Components {
    /// For each node, whether it has a path to the goal.
    pub(crate) fn reaching(&self, graph: &Graph, goal: Option<usize>) -> Vec<bool> {
        let component = |node: usize| self.of_node[node] as usize;
        let mut reaches = vec![false; self.of_node.len()];
        for node in self.in_order.iter().map(|node| *node as usize) {
            if goal == Some(node) || graph.successors(node).any(|next| reaches[component(next)]) {
                reaches[component(node)] = true;
            }
        }
        (0..self.of_node.len()).map(|node| reaches[component(node)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODES: usize = 9;

    proptest! {
        #[test]
        fn nodes_share_a_component_if_they_reach_each_other(edges in prop::collection::vec((0..NODES, 0..NODES), 0..20)) {
            let mut graph = Graph::default();
            let mut reaches: Vec<Vec<bool>> = (0..NODES).map(|from| (0..NODES).map(|to| from == to).collect()).collect();
            (0..NODES).for_each(|_| _ = graph.add_node());
            edges.iter().for_each(|(from, to)| graph.add_edge(*from, *to));
            for (&(from, to), goal) in edges.repeat(NODES).iter().flat_map(|edge| (0..NODES).map(move |goal| (edge, goal))) {
                reaches[goal][from] |= reaches[goal][to];
            }

            let components = graph.components();
            for (goal, expected) in reaches.iter().enumerate() {
                assert_eq!(&components.reaching(&graph, Some(goal)), expected);
                for (node, other) in reaches.iter().enumerate() {
                    assert_eq!(components.of_node[node] == components.of_node[goal], expected[node] && other[goal]);
                }
            }
        }
    }
}
