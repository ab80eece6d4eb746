//! Fault injection for disks and networks.

pub mod faulty_disk;
pub mod network;
pub mod packet_link;
pub mod proxy;
pub mod small_disk;
