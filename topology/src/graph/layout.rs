//! Layered (Sugiyama) graph layout: arranges boxes in columns so that all arrows point right and few of them cross.
//!
//! An arrow that spans several columns gets a dummy vertex in each intermediate column. The vertex occupies space like
//! a small box, which keeps the arrow from running through real boxes.

/// The vertical spacing between boxes.
const ROW_GAP: f64 = 18.0;
/// The number of sweeps over the columns. More make no visible difference.
const SWEEP_COUNT: usize = 12;
/// The number of sweeps that may reorder a column. The later sweeps only straighten the arrows.
const REORDERING_SWEEPS: usize = SWEEP_COUNT / 2;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct PixelSize {
    pub(super) width: f64,
    pub(super) height: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct DiagramPoint {
    pub(super) x: f64,
    pub(super) y: f64,
}

/// The positions of all boxes and arrows.
pub(super) struct DiagramLayout {
    pub(super) centers: Vec<DiagramPoint>,
    /// The points of each arrow, from the right edge of a box to the left edge of another one.
    pub(super) routes: Vec<Vec<DiagramPoint>>,
    pub(super) size: PixelSize,
}

/// A box, or a dummy vertex where an arrow crosses a column.
struct LayoutVertex {
    column: usize,
    /// Zero for a dummy vertex.
    size: PixelSize,
    /// The vertical position of its centre.
    y: f64,
    /// The adjacent vertices in the previous column.
    predecessors: Vec<usize>,
    /// The adjacent vertices in the next column.
    successors: Vec<usize>,
}

impl LayoutVertex {
    fn new(column: usize, size: PixelSize) -> Self {
        Self {
            column,
            size,
            y: 0.0,
            predecessors: Vec::new(),
            successors: Vec::new(),
        }
    }
}

/// Lays out boxes of the given sizes. `arrows` are pairs of box indices and must be acyclic.
pub(super) fn compute_layout(
    boxes: &[PixelSize],
    arrows: &[(usize, usize)],
    column_gap: f64,
) -> DiagramLayout {
    // The boxes come first, so that a box index is also a vertex index.
    let box_columns = assign_columns(boxes.len(), arrows);
    let mut vertices: Vec<_> = box_columns
        .iter()
        .zip(boxes)
        .map(|(&column, &size)| LayoutVertex::new(column, size))
        .collect();
    let mut paths = Vec::new();
    for &(from, to) in arrows {
        paths.push(connect_boxes(&mut vertices, from, to));
    }

    // Assign vertical positions.
    let column_count = box_columns.iter().max().map_or(0, |last_column| last_column + 1);
    let mut vertices_by_column = vec![Vec::new(); column_count];
    for (index, vertex) in vertices.iter().enumerate() {
        vertices_by_column[vertex.column].push(index);
    }
    arrange_vertically(&mut vertices, &mut vertices_by_column);

    // Assign horizontal positions. A column is as wide as its widest box.
    let mut column_centers = Vec::new();
    let mut next_column_x = 0.0;
    for column in &vertices_by_column {
        let width = column
            .iter()
            .map(|&index| vertices[index].size.width)
            .fold(0.0, f64::max);
        column_centers.push(next_column_x + width / 2.0);
        next_column_x += width + column_gap;
    }

    let mut centers: Vec<_> = vertices
        .iter()
        .map(|vertex| DiagramPoint { x: column_centers[vertex.column], y: vertex.y })
        .collect();
    let routes = paths
        .iter()
        .map(|path| arrow_points(path, &vertices, &centers))
        .collect();
    centers.truncate(boxes.len());

    let width = (next_column_x - column_gap).max(0.0);
    let height = vertices
        .iter()
        .map(|vertex| vertex.y + vertex.size.height / 2.0)
        .fold(0.0, f64::max);
    DiagramLayout { centers, routes, size: PixelSize { width, height } }
}

/// Connects two boxes through a dummy vertex in each column between them. Returns the vertices of that path.
fn connect_boxes(vertices: &mut Vec<LayoutVertex>, from: usize, to: usize) -> Vec<usize> {
    let mut path = vec![from];
    for column in vertices[from].column + 1..vertices[to].column {
        path.push(vertices.len());
        vertices.push(LayoutVertex::new(column, PixelSize { width: 0.0, height: 0.0 }));
    }
    path.push(to);

    for edge in path.windows(2) {
        vertices[edge[0]].successors.push(edge[1]);
        vertices[edge[1]].predecessors.push(edge[0]);
    }
    path
}

/// The points of an arrow, from the right edge of the first vertex in `path` to the left edge of the last one.
fn arrow_points(path: &[usize], vertices: &[LayoutVertex], centers: &[DiagramPoint]) -> Vec<DiagramPoint> {
    let mut points = Vec::new();
    for (position, &index) in path.iter().enumerate() {
        let center = centers[index];
        let half_width = vertices[index].size.width / 2.0;
        let is_last = position == path.len() - 1;
        let x = if is_last {
            center.x - half_width
        } else {
            center.x + half_width
        };
        points.push(DiagramPoint { x, y: center.y });
    }
    points
}

/// Assigns columns by longest-path layering: each box follows its rightmost predecessor. A box without predecessors is
/// placed directly before its leftmost successor.
fn assign_columns(box_count: usize, arrows: &[(usize, usize)]) -> Vec<usize> {
    let mut in_degrees = vec![0; box_count];
    let mut successors = vec![Vec::new(); box_count];
    for &(from, to) in arrows {
        in_degrees[to] += 1;
        successors[from].push(to);
    }

    // Visit the boxes in topological order (Kahn's algorithm).
    let mut columns = vec![0; box_count];
    let sources: Vec<_> = (0..box_count).filter(|&node| in_degrees[node] == 0).collect();
    let mut ready_nodes = sources.clone();
    while let Some(node) = ready_nodes.pop() {
        for &to in &successors[node] {
            columns[to] = columns[to].max(columns[node] + 1);
            in_degrees[to] -= 1;
            if in_degrees[to] == 0 {
                ready_nodes.push(to);
            }
        }
    }

    for node in sources {
        columns[node] = successors[node].iter().map(|&to| columns[to] - 1).min().unwrap_or(0);
    }
    columns
}

/// Applies the barycenter heuristic: sorts each column by the mean position of adjacent vertices, and moves the
/// vertices towards that position. Sweeps alternate between forwards and backwards.
fn arrange_vertically(vertices: &mut [LayoutVertex], columns: &mut [Vec<usize>]) {
    for column in columns.iter() {
        place_column_vertices(vertices, column, |vertices, index| vertices[index].y);
    }

    for sweep in 0..SWEEP_COUNT {
        let is_forward = sweep % 2 == 0;
        let barycenter = |vertices: &[LayoutVertex], index: usize| {
            let vertex = &vertices[index];
            let adjacent = if is_forward {
                &vertex.predecessors
            } else {
                &vertex.successors
            };
            if adjacent.is_empty() {
                return vertex.y;
            }
            let sum: f64 = adjacent.iter().map(|&other| vertices[other].y).sum();
            sum / adjacent.len() as f64
        };

        for step in 0..columns.len() {
            let column_index = if is_forward { step } else { columns.len() - 1 - step };
            let column = &mut columns[column_index];
            if sweep < REORDERING_SWEEPS {
                column.sort_by(|&a, &b| barycenter(vertices, a).total_cmp(&barycenter(vertices, b)));
            }
            place_column_vertices(vertices, column, barycenter);
        }
    }

    // Move the top edge of the diagram to zero.
    let top = vertices
        .iter()
        .map(|vertex| vertex.y - vertex.size.height / 2.0)
        .fold(f64::INFINITY, f64::min);
    for vertex in vertices {
        vertex.y -= top;
    }
}

/// Consecutive vertices of a column that move together.
struct LayoutVertexBlock {
    /// The sum of the shifts that would take each vertex to its target.
    shift_sum: f64,
    vertex_count: usize,
}

impl LayoutVertexBlock {
    fn mean_shift(&self) -> f64 {
        self.shift_sum / self.vertex_count as f64
    }
}

/// Places a column's vertices as close as possible to their `target_y`, in order and without overlap. Overlapping
/// vertices are merged into a block at their mean position (the pool adjacent violators algorithm).
fn place_column_vertices(
    vertices: &mut [LayoutVertex],
    column: &[usize],
    target_y: impl Fn(&[LayoutVertex], usize) -> f64,
) {
    // Stack the vertices as tightly as possible.
    let mut offset = 0.0;
    let mut offsets = vec![offset];
    for pair in column.windows(2) {
        let mean_height = (vertices[pair[0]].size.height + vertices[pair[1]].size.height) / 2.0;
        offset = offset + mean_height + ROW_GAP;
        offsets.push(offset);
    }

    // A block collides with the one above it, unless it shifts further down.
    let mut blocks: Vec<LayoutVertexBlock> = Vec::new();
    for (&index, offset) in column.iter().zip(&offsets) {
        let mut block = LayoutVertexBlock {
            shift_sum: target_y(vertices, index) - offset,
            vertex_count: 1,
        };
        while let Some(previous) = blocks.pop_if(|previous| previous.mean_shift() >= block.mean_shift()) {
            block.shift_sum += previous.shift_sum;
            block.vertex_count += previous.vertex_count;
        }
        blocks.push(block);
    }

    let shifts = blocks
        .iter()
        .flat_map(|block| std::iter::repeat_n(block.mean_shift(), block.vertex_count));
    for ((&index, offset), shift) in column.iter().zip(&offsets).zip(shifts) {
        vertices[index].y = shift + offset;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIZE: PixelSize = PixelSize { width: 100.0, height: 40.0 };

    #[test]
    fn a_line_of_boxes_is_straight() {
        let DiagramLayout { centers, routes, size } = compute_layout(&[SIZE; 3], &[(0, 1), (1, 2)], 50.0);

        let point = |x| DiagramPoint { x, y: 20.0 };
        assert_eq!(centers, [50.0, 200.0, 350.0].map(point));
        assert_eq!(routes[0], [100.0, 150.0].map(point));
        assert_eq!(size, PixelSize { width: 400.0, height: 40.0 });
    }

    proptest! {
        #[test]
        fn boxes_never_overlap_and_arrows_go_to_the_right(
            arrows in prop::collection::vec((0..30_usize, 0..30_usize), 0..60),
        ) {
            let arrows: Vec<_> = arrows.into_iter().filter(|(from, to)| from < to).collect();
            let DiagramLayout { centers, routes, size } = compute_layout(&[SIZE; 30], &arrows, 50.0);

            for (index, &DiagramPoint { x, y }) in centers.iter().enumerate() {
                prop_assert!(x >= 50.0 && x <= size.width - 49.9);
                prop_assert!(y >= 19.9 && y <= size.height - 19.9);

                let is_apart = |other: &DiagramPoint| (x - other.x).abs() >= 100.0 || (y - other.y).abs() >= 40.0;
                prop_assert!(centers[..index].iter().all(is_apart));
            }

            for route in &routes {
                prop_assert!(route.windows(2).all(|pair| pair[0].x < pair[1].x));
            }
        }
    }
}
