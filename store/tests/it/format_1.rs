//! Runs the tests of reading, pushing and rebasing again on stores that have not been upgraded to format 2.

macro_rules! again {
    ($($module:ident::$test:ident,)*) => {$(
        #[test]
        fn $test() {
            crate::common::in_format_1(crate::$module::$test);
        }
    )*};
}

again! {
    changes::incremental_and_full_pushes_restore_identically,
    changes::a_grown_region_is_not_read_again,
    changes::chunks_are_read_in_any_order_and_outlive_a_rebase,
    encryption::blocks_and_directories_that_were_exchanged_are_found,
    key_rotation::a_rebase_after_a_key_change_re_encrypts_everything,
    key_rotation::pushes_during_a_rebase_are_re_encrypted_with_it,
    partial::a_changed_chunk_is_assembled_from_remote_chunks_of_the_base,
    partial::a_snapshot_is_restored_while_its_packs_arrive,
    partition::snapshots_after_a_partition_are_readable_whatever_the_other_primary_stored,
    push_cache::the_push_cache_does_not_change_the_stored_data,
    push_cache::a_region_that_shrinks_and_grows_does_not_regain_truncated_data,
    rebase::promoting_an_older_one_keeps_the_newer_ones,
    rebase::dead_packs_are_rewritten_and_live_ones_kept,
    rebase::pushes_continue_during_a_rebase_and_are_kept,
    rebase::a_fork_is_not_an_ancestor_and_stays,
    replica_keys::a_replica_re_encrypts_its_own_snapshots_under_the_new_key,
    replicas::a_replica_that_missed_several_generations_reaches_the_newest,
    replicas::a_snapshot_pinned_only_on_a_replica_is_rewritten_against_the_new_base,
    replication::a_snapshot_arrives_complete_and_transfers_only_its_changes,
    replication::lying_manifests_are_refused,
    retention::retained_snapshots_are_rewritten_and_otherwise_unchanged,
    retention::a_pinned_snapshot_survives_rebases_collections_and_the_loss_of_the_journal,
    retention::a_collection_rebases_only_when_nothing_keeps_the_base_or_it_is_due,
}
