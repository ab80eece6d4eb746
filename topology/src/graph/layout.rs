//! Layered (Sugiyama) graph layout: arranges boxes in columns so that all arrows point right and few of them cross.
//!
//! An arrow that spans several columns gets a dummy vertex in each intermediate column. The vertex occupies space like
//! a small box, which keeps the arrow from running through real boxes.

/// The vertical spacing between boxes.
const ROW_GAP: f64 = 18.0;
/// The number of sweeps over the columns. More make no visible difference.
const ROUNDS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Size {
    pub(super) width: f64,
    pub(super) height: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Point {
    pub(super) x: f64,
    pub(super) y: f64,
}

/// The positions of all boxes and arrows.
pub(super) struct Layout {
    pub(super) centers: Vec<Point>,
    /// The points of each arrow, from the right edge of a box to the left edge of another one.
    pub(super) routes: Vec<Vec<Point>>,
    pub(super) size: Size,
}

/// A box, or a dummy vertex where an arrow crosses a column.
struct Item {
    column: usize,
    height: f64,
    y: f64,
    /// The adjacent items in the previous and the next column.
    neighbours: [Vec<usize>; 2],
}

/// Lays out boxes of the given sizes. `arrows` are pairs of box indices and must be acyclic. `gap` is the column
/// spacing.
pub(super) fn lay_out(boxes: &[Size], arrows: &[(usize, usize)], gap: f64) -> Layout {
    let columns = columns(boxes.len(), arrows);
    let item = |(column, height)| Item { column, height, y: 0.0, neighbours: [Vec::new(), Vec::new()] };
    let mut items: Vec<_> =
        columns.iter().copied().zip(boxes.iter().map(|size| size.height)).map(item).collect();
    let mut routes = Vec::new();
    for &(from, to) in arrows {
        let mut route = vec![from];
        for column in columns[from] + 1..columns[to] {
            items.push(item((column, 0.0)));
            route.push(items.len() - 1);
        }
        route.push(to);
        for pair in route.windows(2) {
            items[pair[0]].neighbours[1].push(pair[1]);
            items[pair[1]].neighbours[0].push(pair[0]);
        }
        routes.push(route);
    }
    let mut order = vec![Vec::new(); columns.iter().max().map_or(0, |last| last + 1)];
    (0..items.len()).for_each(|number| order[items[number].column].push(number));
    arrange(&mut items, &mut order);

    let widths = order.iter().map(|column| {
        column.iter().filter_map(|&item| boxes.get(item)).map(|size| size.width).fold(0.0, f64::max)
    });
    let (mut left, mut middles) = (0.0, Vec::new());
    for width in widths {
        middles.push(left + width / 2.0);
        left += width + gap;
    }
    let center = |item: usize| Point { x: middles[items[item].column], y: items[item].y };
    let edge = |item: usize, side: f64| {
        let Point { x, y } = center(item);
        Point { x: x + side * boxes.get(item).map_or(0.0, |size| size.width / 2.0), y }
    };
    let route = |route: &Vec<usize>| {
        let last = route.len() - 1;
        route
            .iter()
            .enumerate()
            .map(|(place, &item)| edge(item, if place == last { -1.0 } else { 1.0 }))
            .collect()
    };
    let height = items.iter().map(|item| item.y + item.height / 2.0).fold(0.0, f64::max);
    Layout {
        centers: (0..boxes.len()).map(center).collect(),
        routes: routes.iter().map(route).collect(),
        size: Size { width: (left - gap).max(0.0), height },
    }
}

/// Assigns columns by longest-path layering: each box follows its rightmost predecessor. A box without predecessors is
/// placed directly before its leftmost successor.
fn columns(count: usize, arrows: &[(usize, usize)]) -> Vec<usize> {
    let (mut columns, mut before, mut next) = (vec![0; count], vec![0; count], vec![Vec::new(); count]);
    for &(from, to) in arrows {
        before[to] += 1;
        next[from].push(to);
    }
    let first: Vec<_> = (0..count).filter(|&node| before[node] == 0).collect();
    let mut ready = first.clone();
    while let Some(node) = ready.pop() {
        for &to in &next[node] {
            columns[to] = columns[to].max(columns[node] + 1);
            before[to] -= 1;
            if before[to] == 0 {
                ready.push(to);
            }
        }
    }
    for node in first {
        columns[node] = next[node].iter().map(|&to| columns[to] - 1).min().unwrap_or(0);
    }
    columns
}

/// Applies the barycenter heuristic: sorts each column by the mean position of adjacent items, and moves the items
/// towards that position. Sweeps alternate between forwards and backwards.
fn arrange(items: &mut [Item], order: &mut [Vec<usize>]) {
    for column in order.iter() {
        place(items, column, |items, item| items[item].y);
    }
    for round in 0..ROUNDS {
        let side = round % 2;
        let wanted = |items: &[Item], item: usize| {
            let neighbours = &items[item].neighbours[side];
            let sum: f64 = neighbours.iter().map(|&neighbour| items[neighbour].y).sum();
            if neighbours.is_empty() { items[item].y } else { sum / neighbours.len() as f64 }
        };
        let last = order.len().saturating_sub(1);
        for number in 0..order.len() {
            let column = &mut order[if side == 0 { number } else { last - number }];
            // The later sweeps only straighten the arrows.
            if round < ROUNDS / 2 {
                column.sort_by(|&a, &b| wanted(items, a).total_cmp(&wanted(items, b)));
            }
            place(items, column, wanted);
        }
    }
    let top = items.iter().map(|item| item.y - item.height / 2.0).fold(f64::INFINITY, f64::min);
    items.iter_mut().for_each(|item| item.y -= top);
}

/// Places a column's items as close as possible to their `wanted` positions, in order and without overlap. Overlapping
/// items are merged into a block at their mean position (the pool adjacent violators algorithm).
fn place(items: &mut [Item], column: &[usize], wanted: impl Fn(&[Item], usize) -> f64) {
    struct Block {
        sum: f64,
        count: usize,
    }
    let mean = |block: &Block| block.sum / block.count as f64;
    let (mut offsets, mut blocks): (Vec<f64>, Vec<Block>) = (Vec::new(), Vec::new());
    for (place, &item) in column.iter().enumerate() {
        let before = place.checked_sub(1).map(|before| (offsets[before], items[column[before]].height));
        let offset =
            before.map_or(0.0, |(offset, height)| offset + (height + items[item].height) / 2.0 + ROW_GAP);
        offsets.push(offset);
        let mut block = Block { sum: wanted(items, item) - offset, count: 1 };
        while let Some(above) = blocks.pop_if(|above| mean(above) >= mean(&block)) {
            block = Block { sum: above.sum + block.sum, count: above.count + block.count };
        }
        blocks.push(block);
    }
    let tops = blocks.iter().flat_map(|block| std::iter::repeat_n(mean(block), block.count));
    for ((&item, offset), top) in column.iter().zip(&offsets).zip(tops) {
        items[item].y = top + offset;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIZE: Size = Size { width: 100.0, height: 40.0 };

    #[test]
    fn a_line_of_boxes_is_straight() {
        let Layout { centers, routes, size } = lay_out(&[SIZE; 3], &[(0, 1), (1, 2)], 50.0);
        let point = |x| Point { x, y: 20.0 };
        assert_eq!(centers, [50.0, 200.0, 350.0].map(point));
        assert_eq!(routes[0], [100.0, 150.0].map(point));
        assert_eq!(size, Size { width: 400.0, height: 40.0 });
    }

    proptest! {
        #[test]
        fn boxes_never_overlap_and_arrows_go_to_the_right(
            arrows in prop::collection::vec((0..30_usize, 0..30_usize), 0..60),
        ) {
            let arrows: Vec<_> = arrows.into_iter().filter(|(from, to)| from < to).collect();
            let Layout { centers, routes, size } = lay_out(&[SIZE; 30], &arrows, 50.0);
            for (number, one) in centers.iter().enumerate() {
                prop_assert!(one.x >= 50.0 && one.y >= 19.9 && one.x <= size.width - 49.9 && one.y <= size.height - 19.9);
                let apart = |other: &Point| (one.x - other.x).abs() >= 100.0 || (one.y - other.y).abs() >= 40.0;
                prop_assert!(centers[..number].iter().all(apart));
            }
            for route in &routes {
                prop_assert!(route.windows(2).all(|pair| pair[0].x < pair[1].x));
            }
        }
    }
}
