//! Definitions of the host metrics, named as in node-exporter. A `*` is replaced by a field name from the kernel's
//! file.

cluster_daemon::metrics! {
    /// Time that each CPU spent in each mode.
    CPU: Counter "node_cpu_seconds_total" ["cpu", "mode"];
    /// Time that each CPU spent running virtual machines.
    CPU_GUEST: Counter "node_cpu_guest_seconds_total" ["cpu", "mode"];
    /// Interrupts serviced.
    INTERRUPTS: Counter "node_intr_total" [];
    /// Context switches.
    CONTEXT_SWITCHES: Counter "node_context_switches_total" [];
    /// Processes and threads created.
    FORKS: Counter "node_forks_total" [];
    /// Runnable threads.
    RUNNING: Gauge "node_procs_running" [];
    /// Threads blocked on I/O.
    BLOCKED: Gauge "node_procs_blocked" [];
    /// 1-minute load average.
    LOAD1: Gauge "node_load1" [];
    /// 5-minute load average.
    LOAD5: Gauge "node_load5" [];
    /// 15-minute load average.
    LOAD15: Gauge "node_load15" [];
    /// Unix time at which the host booted.
    BOOT_TIME: Gauge "node_boot_time_seconds" [];
    /// Unix time by the host's clock.
    TIME: Gauge "node_time_seconds" [];
    /// 1 if the clock is synchronized to a time server.
    CLOCK_SYNCED: Gauge "node_timex_sync_status" [];
    /// Offset between the clock and the time server.
    CLOCK_OFFSET: Gauge "node_timex_offset_seconds" [];
    /// Estimated error of the clock.
    CLOCK_ERROR: Gauge "node_timex_estimated_error_seconds" [];
    /// Maximum error of the clock.
    CLOCK_ERROR_MAX: Gauge "node_timex_maxerror_seconds" [];
    /// Frequency adjustment of the clock, as a ratio.
    CLOCK_RATIO: Gauge "node_timex_frequency_adjustment_ratio" [];
    /// Time constant of the clock's phase-locked loop.
    CLOCK_CONSTANT: Gauge "node_timex_loop_time_constant" [];
    /// Time between clock ticks.
    CLOCK_TICK: Gauge "node_timex_tick_seconds" [];
    /// Offset of International Atomic Time (TAI) from UTC.
    CLOCK_TAI: Gauge "node_timex_tai_offset_seconds" [];
    /// Always 1; the labels contain the output of uname.
    UNAME: Gauge "node_uname_info" ["domainname", "machine", "nodename", "release", "sysname", "version"];
    /// A size in /proc/meminfo.
    MEMORY_BYTES: Gauge "node_memory_*_bytes" [];
    /// A count in /proc/meminfo.
    MEMORY: Gauge "node_memory_*" [];
    /// A count in /proc/vmstat.
    VMSTAT: Untyped "node_vmstat_*" [];
    /// Time in which at least one thread waited for a CPU.
    CPU_WAITING: Counter "node_pressure_cpu_waiting_seconds_total" [];
    /// Time in which at least one thread waited for I/O.
    IO_WAITING: Counter "node_pressure_io_waiting_seconds_total" [];
    /// Time in which all non-idle threads waited for I/O.
    IO_STALLED: Counter "node_pressure_io_stalled_seconds_total" [];
    /// Time in which at least one thread waited for memory.
    MEMORY_WAITING: Counter "node_pressure_memory_waiting_seconds_total" [];
    /// Time in which all non-idle threads waited for memory.
    MEMORY_STALLED: Counter "node_pressure_memory_stalled_seconds_total" [];
    /// Open files.
    FILES: Gauge "node_filefd_allocated" [];
    /// Maximum number of open files.
    FILES_MAX: Gauge "node_filefd_maximum" [];
    /// Entropy in the kernel's pool.
    ENTROPY: Gauge "node_entropy_available_bits" [];
    /// Size of the kernel's entropy pool.
    ENTROPY_POOL: Gauge "node_entropy_pool_size_bits" [];
    /// Entries in the connection tracking table of the host or of its router, whichever has more.
    CONNTRACK: Gauge "node_nf_conntrack_entries" [];
    /// Maximum size of the connection tracking table.
    CONNTRACK_MAX: Gauge "node_nf_conntrack_entries_limit" [];
    /// Reads completed.
    DISK_READS: Counter "node_disk_reads_completed_total" ["device"];
    /// Reads merged with an adjacent read.
    DISK_READS_MERGED: Counter "node_disk_reads_merged_total" ["device"];
    /// Bytes read.
    DISK_READ_BYTES: Counter "node_disk_read_bytes_total" ["device"];
    /// Total time spent on reads.
    DISK_READ_TIME: Counter "node_disk_read_time_seconds_total" ["device"];
    /// Writes completed.
    DISK_WRITES: Counter "node_disk_writes_completed_total" ["device"];
    /// Writes merged with an adjacent write.
    DISK_WRITES_MERGED: Counter "node_disk_writes_merged_total" ["device"];
    /// Bytes written.
    DISK_WRITTEN_BYTES: Counter "node_disk_written_bytes_total" ["device"];
    /// Total time spent on writes.
    DISK_WRITE_TIME: Counter "node_disk_write_time_seconds_total" ["device"];
    /// I/O requests in progress.
    DISK_IO_NOW: Gauge "node_disk_io_now" ["device"];
    /// Time with at least one I/O request in progress.
    DISK_IO_TIME: Counter "node_disk_io_time_seconds_total" ["device"];
    /// Sum of the durations of all I/O requests.
    DISK_IO_TIME_WEIGHTED: Counter "node_disk_io_time_weighted_seconds_total" ["device"];
    /// Discards completed.
    DISK_DISCARDS: Counter "node_disk_discards_completed_total" ["device"];
    /// Discards merged with an adjacent discard.
    DISK_DISCARDS_MERGED: Counter "node_disk_discards_merged_total" ["device"];
    /// Sectors discarded.
    DISK_DISCARDED_SECTORS: Counter "node_disk_discarded_sectors_total" ["device"];
    /// Total time spent on discards.
    DISK_DISCARD_TIME: Counter "node_disk_discard_time_seconds_total" ["device"];
    /// Flush requests completed.
    DISK_FLUSHES: Counter "node_disk_flush_requests_total" ["device"];
    /// Total time spent on flush requests.
    DISK_FLUSH_TIME: Counter "node_disk_flush_requests_time_seconds_total" ["device"];
    /// Bytes received.
    RECEIVE_BYTES: Counter "node_network_receive_bytes_total" ["device"];
    /// Packets received.
    RECEIVE_PACKETS: Counter "node_network_receive_packets_total" ["device"];
    /// Receive errors.
    RECEIVE_ERRORS: Counter "node_network_receive_errs_total" ["device"];
    /// Incoming packets that were dropped.
    RECEIVE_DROPS: Counter "node_network_receive_drop_total" ["device"];
    /// Receive FIFO overruns.
    RECEIVE_FIFO: Counter "node_network_receive_fifo_total" ["device"];
    /// Framing errors.
    RECEIVE_FRAME: Counter "node_network_receive_frame_total" ["device"];
    /// Compressed packets received.
    RECEIVE_COMPRESSED: Counter "node_network_receive_compressed_total" ["device"];
    /// Multicast packets received.
    RECEIVE_MULTICAST: Counter "node_network_receive_multicast_total" ["device"];
    /// Bytes sent.
    TRANSMIT_BYTES: Counter "node_network_transmit_bytes_total" ["device"];
    /// Packets sent.
    TRANSMIT_PACKETS: Counter "node_network_transmit_packets_total" ["device"];
    /// Transmit errors.
    TRANSMIT_ERRORS: Counter "node_network_transmit_errs_total" ["device"];
    /// Outgoing packets that were dropped.
    TRANSMIT_DROPS: Counter "node_network_transmit_drop_total" ["device"];
    /// Transmit FIFO underruns.
    TRANSMIT_FIFO: Counter "node_network_transmit_fifo_total" ["device"];
    /// Collisions.
    TRANSMIT_COLLISIONS: Counter "node_network_transmit_colls_total" ["device"];
    /// Carrier losses while sending.
    TRANSMIT_CARRIER: Counter "node_network_transmit_carrier_total" ["device"];
    /// Compressed packets sent.
    TRANSMIT_COMPRESSED: Counter "node_network_transmit_compressed_total" ["device"];
    /// 1 if the device's state is up.
    UP: Gauge "node_network_up" ["device"];
    /// 1 if the device has a link.
    CARRIER: Gauge "node_network_carrier" ["device"];
    /// MTU of the device.
    MTU: Gauge "node_network_mtu_bytes" ["device"];
    /// Link speed in bytes per second; negative if unknown.
    SPEED: Gauge "node_network_speed_bytes" ["device"];
    /// Length of the transmit queue.
    QUEUE: Gauge "node_network_transmit_queue_length" ["device"];
    /// Entries in the ARP table.
    ARP: Gauge "node_arp_entries" ["device"];
    /// A count in /proc/net/snmp or /proc/net/netstat.
    NETSTAT: Untyped "node_netstat_*" [];
    /// A number in /proc/net/sockstat.
    SOCKSTAT: Gauge "node_sockstat_*" [];
    /// Incoming packets that a CPU handled.
    SOFTNET: Counter "node_softnet_processed_total" ["cpu"];
    /// Packets dropped because a CPU's queue was full.
    SOFTNET_DROPS: Counter "node_softnet_dropped_total" ["cpu"];
    /// Times that a CPU ran out of budget with packets left to process.
    SOFTNET_SQUEEZED: Counter "node_softnet_times_squeezed_total" ["cpu"];
}
