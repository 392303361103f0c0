// Clears the table of groups before a scan, and compacts it afterwards (`group_table.rs`).
//
//   table       the words of a group without rows
//   out         the table of groups
//   error       the error word, the number of groups, then each group's slot and words
//   constants   words of a group

extern "C" __global__ void __launch_bounds__(256) clear_groups(const kv_call call) {
    const u32 words = (u32)call.constants[0], end = (u32)call.slots * words;
#pragma unroll 1
    for (u32 w = blockIdx.x * KV_THREADS + threadIdx.x; w < end; w += gridDim.x * KV_THREADS)
        call.out[w] = __ldg(call.table + w % words);
}

// Stream compaction: a warp reserves room for its groups with one atomic addition. Their order is arbitrary.
extern "C" __global__ void __launch_bounds__(256) compact_groups(const kv_call call) {
    const u32 words = (u32)call.constants[0], slots = (u32)call.slots, lane = threadIdx.x % KV_LANES;
    for (u32 slot = blockIdx.x * KV_THREADS + threadIdx.x; slot - lane < slots; slot += gridDim.x * KV_THREADS) {
        const u64* group = call.out + slot * words;
        bool has_rows = slot < slots && group[0];
        u32 lanes = __ballot_sync(KV_WARP, has_rows), first = 0;
        if (lane == 0 && lanes) first = atomicAdd((u32*)(call.error + 1), __popc(lanes));
        u32 place = __shfl_sync(KV_WARP, first, 0) + __popc(lanes & ((1u << lane) - 1u));
        if (!has_rows) continue;
        u64* to = call.error + 2 + (u64)place * (1 + words);
        to[0] = slot;
#pragma unroll 1
        for (u32 w = 0; w < words; w++) to[1 + w] = group[w];
    }
}
