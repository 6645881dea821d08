use super::*;

/// `global/pg_control` as `initdb` of stock 17.11 left it, without its zeros.
const INITDB: &str = "\
    1e029324263f246ba40600008979100c0100000000000000283f246b0000000048c9470100\
    00000048c947010000000001000000010000000100000001000000e202000000000000e631\
    00000100000000000000da02000001000000010000000100000000000000283f246b000000\
    0000000000000000000000000000000000e803000000000000000000000000000000000000\
    000000000000000000000000000000000000000000000000010000000000000064000000\
    080000000a000000000000004000000000000000080000000000000087d63241002000000000\
    020000200000000000014000000020000000cc07000000080000010000000000000010b224\
    1eeae7a16e99401ce10a5a18ffec97fe6063873107b51e7b24974d419ddb54255100000000";

fn file() -> Vec<u8> {
    let mut file: Vec<u8> = (0..INITDB.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&INITDB[at..at + 2], 16).unwrap())
        .collect();
    file.resize(BLOCK_SIZE, 0);
    file
}

#[test]
fn a_real_control_file_comes_back_as_it_was() {
    let control = ControlFile::decode(&file()).unwrap();

    assert_eq!(control.system_id, 7_720_365_094_274_794_014);
    assert_eq!((control.state, control.check_point_lsn), (DbState::ShutDown, Lsn(0x147_C948)));
    let counters = &control.check_point;
    assert_eq!(
        (counters.next_xid, counters.next_oid, counters.oldest_xid, counters.full_page_writes),
        (738, 12774, 730, true)
    );
    assert_eq!(
        (control.settings.max_connections, control.settings.max_locks_per_transaction),
        (100, 64)
    );
    assert_eq!((control.segment_size(), control.data_checksums()), (16 << 20, false));

    assert!(control.encode()[..] == file()[..]);
    assert_eq!(Settings::decode(&control.settings.encode()), Ok(control.settings));
}

#[test]
fn damage_and_foreign_clusters_are_refused() {
    let mut damaged = file();
    damaged[100] ^= 1;
    assert_eq!(ControlFile::decode(&damaged), Err(ControlError::Checksum));

    let mut older = file();
    older[8] = 0x14;
    assert_eq!(ControlFile::decode(&older), Err(ControlError::Version(1556, 202_406_281)));

    let mut large_blocks = file();
    large_blocks[217] = 0x40;
    let checksum = crc32c::crc32c(&large_blocks[..288]);
    large_blocks[288..292].copy_from_slice(&checksum.to_le_bytes());
    assert_eq!(ControlFile::decode(&large_blocks), Err(ControlError::Build("block size")));

    (0..300).for_each(|length| {
        assert!(length >= 292 || ControlFile::decode(&file()[..length]).is_err())
    });
}

#[test]
fn no_checkpoint_is_read_by_the_layout_of_another_major() {
    let check_point = CheckPoint {
        next_xid: 7 << 32,
        next_multi_offset: 5 << 32,
        logical_decoding: true,
        time: 9,
        ..CheckPoint::default()
    };
    let bytes = check_point.encode(Major::V19);

    assert_eq!((bytes[24], bytes[36], bytes[52], bytes[72]), (1, 7, 5, 9));
    assert_eq!(CheckPoint::decode(&bytes, Major::V19), Ok(check_point));
    assert_eq!(CheckPoint::decode(&bytes, Major::V18), Err(Short));
}

#[test]
fn a_new_nonce_changes_nothing_else() {
    let mut control = ControlFile::decode(&file()).unwrap();
    control.set_nonce([7; 32]);
    let written = control.encode();
    assert_eq!((&written[..256], &written[256..288]), (&file()[..256], &[7; 32][..]));
    assert_eq!(ControlFile::decode(&written[..]), Ok(control));
}
