//! Keeps heaps readable that were written before some of Plurix's own types were renamed.
//!
//! A fingerprint covers type and field names, so a rename would make existing roots and tasks fail
//! with a layout mismatch. The types below keep the fingerprint that they had. Any further change
//! to one of them yields a value that is not in the table, and is detected as usual.

use super::Layout;

/// Pairs of the fingerprint under the current names and the one that heaps contain.
const RENAMED: &[(u64, u64)] = &[
    (0x52b3_02a7_e99c_a448, 0xd6b1_0e6f_06b3_b184), // the seed of task fingerprints
    (0xc373_b4fc_b9f2_5c80, 0x84e2_01a9_f120_26a7), // the task name "bank.client"
    (0xba5b_bb04_879a_6375, 0xea73_35d2_3419_2c58), // team::Counts
    (0x1d01_c4c0_5106_b1ec, 0xce18_3213_8e47_b33c), // team::RegionRecord
    (0xd40f_9ead_38c6_e002, 0xa0d1_5950_0a74_54ef), // team::Slot
    (0x3c94_b9ae_e185_bcda, 0x724b_8418_1b3d_7521), // team::ProgressTable
    (0x0a6d_7579_db3a_0eb0, 0x9dad_155f_7a46_5e08), // bank::Ledger
    (0xd10a_a7b4_79f5_6fa4, 0x3121_140f_3ecc_41bf), // bank::ClientState
    (0xd94d_90e1_751d_c9da, 0xcd4d_d06d_6148_7f5b), // bank::ClientArgs
    (0x8ba3_c95f_316a_43a6, 0xe2ad_811b_78d6_614c), // bank::BankOptions
    (0x113f_bfda_fdd2_6165, 0x0308_a321_f40a_7102), // barnes::Node
    (0x2171_faa0_bb74_cc37, 0xa712_4528_84d2_5e02), // barnes::Arrays
    (0x14bb_5c11_3806_fe04, 0x642c_28fd_cfbf_b042), // barnes::Cell
    (0x3343_b756_6f68_6cb1, 0x8c4d_1063_fab2_573b), // run::JobRecord
    (0x5339_a488_4d15_4dd6, 0xedec_e603_5992_ba75), // lu::Outcome
    (0xa29a_5e71_56e8_33cf, 0xad5f_40de_976d_3ff7), // radix::Outcome
    (0x5fbb_99cf_a0e1_846c, 0x685e_0b38_e85b_0d4a), // raytrace::RenderRecord
    (0xbc9f_2926_acf4_3d0b, 0x9ca0_c06f_43f9_e750), // raytrace::TileArgs
    (0xc8c3_2ad3_da9f_1324, 0xa8cf_5d51_8e00_b629), // raytrace::Material
    (0x4bf0_78b5_9ec8_b72d, 0x3280_8438_25da_4213), // raytrace::Sphere
    (0x042e_b103_044c_9b99, 0x649d_a567_fb79_dcdf), // sort::PartitionSummary
    (0x0457_7596_d16a_af0c, 0x51f0_6795_b5a6_11d6), // sort::Outcome
    (0xf095_2f8f_05ec_ce9f, 0x9a30_fbea_790a_f654), // sort::Regions
    (0x2cfa_e02d_7fc9_34fb, 0x2417_323c_7c9d_efe0), // team::TeamRecord
    (0xa33b_ba39_cd76_906b, 0x3e17_49d5_5464_d25e), // tsp::CityMap
    (0xb439_d08d_27a5_37cf, 0x96f8_8b03_6b38_0775), // tsp::BestTour
    (0x153e_a27e_f095_be96, 0xd166_709b_ccb6_aaf9), // tsp::Regions
    (0x90e9_8f21_b9c8_e05d, 0xf62d_397e_a1b1_a157), // tsp::WorkItem
    (0xa062_6bc7_eb63_69e2, 0x4e26_e165_d261_dc6b), // water::Molecule
    (0x5abb_2b4e_fe38_fa31, 0xaa84_b1a8_b10a_d93f), // water::Forces
    (0xc0a5_f6f0_2fbc_a3d2, 0x9262_97ea_4f27_f4d9), // wordcount::CountRecord
    (0xcaac_ca93_b44c_9267, 0xaf13_d48e_d5d9_7cc7), // wordcount::ChunkArgs
];

impl Layout {
    /// Returns the form in which this fingerprint is stored in heaps.
    #[doc(hidden)]
    #[must_use]
    pub const fn stored(self) -> Self {
        let mut index = 0;
        while index < RENAMED.len() {
            if RENAMED[index].0 == self.0 {
                return Self(RENAMED[index].1);
            }
            index += 1;
        }
        self
    }
}
