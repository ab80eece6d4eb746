//! Counts the datagrams that the kernel drops because the socket's buffer is full. Nothing else reports them.

use std::fs;
use std::os::fd::AsFd;

use rustix::fs::fstat;

/// The kernel's UDP socket tables. Each row includes the drop count of one socket.
const UDP_TABLE_PATHS: [&str; 2] = ["/proc/self/net/udp", "/proc/self/net/udp6"];
const INODE_COLUMN: usize = 9;
const DROPS_COLUMN: usize = 12;

/// Counts the drops of one socket.
#[derive(Debug)]
pub(super) struct UdpDropCounter {
    /// Identifies the socket in the kernel's tables. `None` if `fstat` failed.
    inode: Option<String>,
    /// The kernel's count when it was last read.
    pub(super) last_total: u32,
}

impl UdpDropCounter {
    /// Counts the drops of `socket` beyond the first `last_total`.
    pub(super) fn new(socket: impl AsFd, last_total: u32) -> Self {
        Self {
            inode: fstat(socket).ok().map(|status| status.st_ino.to_string()),
            last_total,
        }
    }

    /// Returns the number of datagrams dropped since the last call.
    pub(super) fn take_new_drops(&mut self) -> u32 {
        let Some(inode) = &self.inode else { return 0 };
        let mut tables = UDP_TABLE_PATHS
            .iter()
            .filter_map(|path| fs::read_to_string(path).ok());
        let Some(total) = tables.find_map(|table| parse_drop_count(&table, inode)) else {
            return 0;
        };

        // The kernel's counter wraps.
        let new_drops = total.wrapping_sub(self.last_total);
        self.last_total = total;
        new_drops
    }
}

/// Returns the drop count of the socket with this `inode`, if `table` lists it.
fn parse_drop_count(table: &str, inode: &str) -> Option<u32> {
    for row in table.lines() {
        let columns: Vec<_> = row.split_whitespace().collect();
        if columns.get(INODE_COLUMN) == Some(&inode) {
            return columns.get(DROPS_COLUMN)?.parse().ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_of_a_socket_contains_its_drops() {
        let table = "\
   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops            
 5140: 0100007F:CA65 00000000:0000 07 00000000:007FF800 00:00000000 00000000     0        0 364068 2 000000005b477d37 16360    
 5141: 0100007F:CA66 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 364069 2 000000005b477d38 0        
";
        assert_eq!(parse_drop_count(table, "364068"), Some(16_360));
        assert_eq!(parse_drop_count(table, "364069"), Some(0));
        assert_eq!(parse_drop_count(table, "5140"), None);
    }
}
