//! A dependency graph and its strongly connected components.
//!
//! Real-time order, or an edge from each of many readers to each of many writers, would take a quadratic number of
//! edges. Such edges pass through *relays*: extra nodes that only forward.
//!
//! **Invariant.** A path from one vertex through relays to another stands for one edge, with the kind of the path's
//! first edge and the label of its last. No such path returns to its own vertex.

/// The kind of an edge. A read-write edge is dropped if the same vertices have an edge of an earlier kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    WriteWrite,
    WriteRead,
    ReadWrite,
    Process,
    RealTime,
    /// Leaves a relay.
    Relay,
}

pub struct Edge<L> {
    pub from: usize,
    pub to: usize,
    pub kind: Kind,
    pub label: Option<L>,
}

/// Vertices are numbered from 0, and relays after them.
pub struct Graph<L> {
    vertices: usize,
    nodes: usize,
    pub edges: Vec<Edge<L>>,
}

/// An edge inside a [`Component`].
#[derive(Clone, Copy)]
pub struct Link {
    pub to: usize,
    pub kind: Kind,
    /// Its index in the graph's edges.
    pub edge: usize,
}

/// A strongly connected component that has a cycle. Its nodes are numbered anew, vertices first.
#[derive(Default)]
pub struct Component {
    pub vertices: usize,
    /// The outgoing edges of each node.
    pub links: Vec<Vec<Link>>,
}

impl<L: Copy> Graph<L> {
    pub fn new(vertices: usize) -> Self {
        Graph { vertices, nodes: vertices, edges: Vec::new() }
    }

    /// Adds an edge, unless it is a loop.
    pub fn link(&mut self, from: usize, to: usize, kind: Kind, label: Option<L>) {
        if from != to {
            self.edges.push(Edge { from, to, kind, label });
        }
    }

    /// Links every source to every target but itself.
    pub fn link_all(&mut self, sources: &[usize], mut targets: Vec<(usize, L)>, kind: Kind) {
        targets.sort_by_key(|(target, _)| *target);
        targets.dedup_by_key(|(target, _)| *target);
        if sources.len().min(targets.len()) <= 4 {
            for source in sources {
                for (target, label) in targets.iter() {
                    self.link(*source, *target, kind, Some(*label));
                }
            }
            return;
        }
        // Relay `up + i` leads to the targets from i on, and `down + i` to those up to i.
        let count = targets.len();
        let up = self.add_relays(count);
        let down = self.add_relays(count);
        for (at, (target, label)) in targets.iter().enumerate() {
            self.link(up + at, *target, Kind::Relay, Some(*label));
            self.link(down + at, *target, Kind::Relay, Some(*label));
            if at > 0 {
                self.link(up + at - 1, up + at, Kind::Relay, None);
                self.link(down + at, down + at - 1, Kind::Relay, None);
            }
        }
        for source in sources {
            let own = targets.binary_search_by_key(source, |(target, _)| *target).ok();
            let after = own.map_or(0, |own| own + 1);
            if after < count {
                self.link(*source, up + after, kind, None);
            }
            if let Some(before) = own.and_then(|own| own.checked_sub(1)) {
                self.link(*source, down + before, kind, None);
            }
        }
    }

    /// Links each vertex that has an end to all that begin later. A span is a vertex, its beginning and its end.
    pub fn link_in_time(&mut self, spans: &[(usize, u64, Option<u64>)], kind: Kind) {
        let mut ends: Vec<(u64, usize)> =
            spans.iter().filter_map(|(vertex, _, end)| Some(((*end)?, *vertex))).collect();
        ends.sort_unstable();
        let first = self.add_relays(ends.len());
        for (at, (_, vertex)) in ends.iter().enumerate() {
            self.link(*vertex, first + at, kind, None);
            self.link(first + at.saturating_sub(1), first + at, Kind::Relay, None);
        }
        for (vertex, begin, _) in spans {
            if let Some(last) = ends.partition_point(|(end, _)| end < begin).checked_sub(1) {
                self.link(first + last, *vertex, Kind::Relay, None);
            }
        }
    }

    fn add_relays(&mut self, count: usize) -> usize {
        self.nodes += count;
        self.nodes - count
    }

    /// Whether no vertex depends on another.
    pub fn is_empty(&self) -> bool {
        self.edges.iter().all(|edge| edge.to >= self.vertices)
    }

    /// Sorts the edges by their nodes, drops redundant ones, and returns the components that have cycles.
    pub fn cyclic_components(&mut self) -> Vec<Component> {
        self.edges.sort_by_key(|edge| (edge.from, edge.to, edge.kind));
        self.edges.dedup_by(|later, kept| {
            (later.from, later.to) == (kept.from, kept.to) && (later.kind == kept.kind || later.kind > Kind::WriteRead)
        });
        let mut starts = vec![0; self.nodes + 1];
        for edge in &self.edges {
            starts[edge.from + 1] += 1;
        }
        for node in 0..self.nodes {
            starts[node + 1] += starts[node];
        }
        let successors = |node: usize| self.edges[starts[node]..starts[node + 1]].iter().map(|edge| edge.to);
        let number = component_numbers(self.nodes, successors);
        let mut components = std::collections::BTreeMap::<usize, Component>::new();
        let mut renumbered = vec![0; self.nodes];
        for node in (0..self.nodes).filter(|node| successors(*node).any(|to| number[to] == number[*node])) {
            let component = components.entry(number[node]).or_default();
            renumbered[node] = component.links.len();
            component.links.push(Vec::new());
            component.vertices += usize::from(node < self.vertices);
        }
        for (at, edge) in self.edges.iter().enumerate().filter(|(_, edge)| number[edge.from] == number[edge.to]) {
            let link = Link { to: renumbered[edge.to], kind: edge.kind, edge: at };
            components.entry(number[edge.from]).or_default().links[renumbered[edge.from]].push(link);
        }
        components.into_values().rev().collect()
    }
}

/// Tarjan's algorithm, without recursion: the number of each node's strongly connected component. No edge leads to a
/// higher number.
pub fn component_numbers<I: Iterator<Item = usize>>(nodes: usize, successors: impl Fn(usize) -> I) -> Vec<usize> {
    const NONE: usize = usize::MAX;
    let mut number = vec![NONE; nodes];
    let mut index = vec![NONE; nodes];
    let mut unassigned = Vec::new();
    let mut visited = 0;
    let mut components = 0;
    // The path of the depth-first search: each node, the lowest index that it reaches, and its remaining successors.
    let mut path: Vec<(usize, usize, I)> = Vec::new();
    // Later transactions first, so that the numbers roughly follow time.
    for root in (0..nodes).rev() {
        let mut entering = (index[root] == NONE).then_some(root);
        loop {
            if let Some(node) = entering.take() {
                index[node] = visited;
                path.push((node, visited, successors(node)));
                unassigned.push(node);
                visited += 1;
            }
            let Some((node, low, rest)) = path.last_mut() else { break };
            match rest.next() {
                Some(next) if index[next] == NONE => entering = Some(next),
                Some(next) if number[next] == NONE => *low = (*low).min(index[next]),
                Some(_) => {}
                None => {
                    let node = *node;
                    let low = *low;
                    path.pop();
                    if low == index[node] {
                        while let Some(member) = unassigned.pop_if(|member| index[*member] >= low) {
                            number[member] = components;
                        }
                        components += 1;
                    } else if let Some((_, above, _)) = path.last_mut() {
                        *above = (*above).min(low);
                    }
                }
            }
        }
    }
    number
}
