// Radix select: narrows bitmaps of rows to the best rows by one column. `rank.rs` explains the rounds.
//
// No thread reads what another block writes in the same launch, and each word of a bitmap belongs to one warp.

#define KV_DIGITS 256u
// As a shift: the digit that separates missing values from the others, and no digit.
#define KV_CLASS_DIGIT 64u
#define KV_NO_DIGIT 65u
#define KV_WARP_ROWS (KV_SLICE / (KV_THREADS / KV_LANES))

static_assert(KV_DIGITS == KV_THREADS, "a thread flushes one count");
static_assert(KV_WARP_ROWS <= KV_LANES * KV_LANES, "a lane holds at most one word of a tile's bitmap");

// The digits of the last wanted row that are known, and how many rows with these digits are wanted.
struct kv_cutoff {
    u64 key;
    u32 null_class;
    u32 wanted;
};

// What a round leaves to the next: the cutoff that it applied, and the next digit's counts among the rows that tie.
struct kv_round {
    kv_cutoff cutoff;
    u32 counts[KV_DIGITS];
};

// The constants of a launch, in the order of `Ranking::launch`.
struct kv_ranking {
    const kv_round* previous;
    kv_round* next;
    u64 previous_shift, next_shift;
    u64 table_words, column;
    u64 is_float, flip, key_min, present_class;
    u64 is_by_chunk, wanted;
};

// Adds the digit that a round counted to its cutoff; the largest digit if there are fewer rows than wanted.
// Every lane must call this.
static __device__ __forceinline__ kv_cutoff kv_next_cutoff(const kv_round* round, u32 shift) {
    const u32 lane = threadIdx.x % KV_LANES, share = KV_DIGITS / KV_LANES;
    kv_cutoff cutoff = round->cutoff;
    const u32* counts = round->counts + lane * share;
    u32 own = 0;
    for (u32 i = 0; i < share; i++) own += __ldg(counts + i);
    u32 through = own;
    for (u32 distance = 1; distance < KV_LANES; distance *= 2) {
        u32 other = __shfl_sync(KV_WARP, through, (lane - distance) % KV_LANES);
        if (lane >= distance) through += other;
    }
    u32 before = through - own, passed = 0;
    for (; passed < share - 1 && before + __ldg(counts + passed) < cutoff.wanted; passed++)
        before += __ldg(counts + passed);
    u32 owner = min(__popc(__ballot_sync(KV_WARP, through < cutoff.wanted)), KV_LANES - 1);
    u32 digit = owner * share + __shfl_sync(KV_WARP, passed, owner);
    cutoff.wanted -= __shfl_sync(KV_WARP, before, owner);
    if (shift == KV_CLASS_DIGIT) cutoff.null_class = digit;
    else cutoff.key |= (u64)digit << shift;
    return cutoff;
}

// Moves a block's counts to device memory. Every thread must call this.
static __device__ __forceinline__ void kv_flush_counts(u32* counts, kv_round* round) {
    __syncthreads();
    if (counts[threadIdx.x]) atomicAdd(round->counts + threadIdx.x, counts[threadIdx.x]);
    counts[threadIdx.x] = 0;
    __syncthreads();
}

extern "C" __global__ void __launch_bounds__(256, 4) rank_rows(const kv_call call) {
    __shared__ u32 counts[KV_DIGITS];
    const u64* c = call.constants;
    const kv_ranking by = {
        (const kv_round*)c[0], (kv_round*)c[1], c[2], c[3], c[4], c[5], c[6], c[7], c[8], c[9], c[10], c[11]};
    const u32 lane = threadIdx.x % KV_LANES;
    const bool has_cutoff = by.previous_shift != KV_NO_DIGIT, is_counting = by.next_shift != KV_NO_DIGIT;
    const u64 known_bits = by.previous_shift < KV_CLASS_DIGIT ? ~0ull << by.previous_shift : 0;
    kv_cutoff cutoff = {0, (u32)by.present_class, (u32)by.wanted};
    if (has_cutoff && !by.is_by_chunk) cutoff = kv_next_cutoff(by.previous, by.previous_shift);
    counts[threadIdx.x] = 0;
    __syncthreads();
    for (u32 tile = blockIdx.x; tile < (u32)call.chunks * KV_SLICES; tile += gridDim.x) {
        const u32 index = tile % (u32)call.chunks, scope = by.is_by_chunk ? index : 0;
        const u64* chunk = call.table + index * by.table_words;
        const u64* column = chunk + 2 + 4 * by.column;
        const u32 first = tile / (u32)call.chunks * KV_SLICE, rows = (u32)__ldg(chunk);
        if (first >= rows) continue;
        if (has_cutoff && by.is_by_chunk) cutoff = kv_next_cutoff(by.previous + scope, by.previous_shift);
        if (is_counting && tile == scope && threadIdx.x == 0) by.next[scope].cutoff = cutoff;
        // A warp loads its words of the bitmap at once, and visits only those that still have rows.
        const u32 from = first + threadIdx.x / KV_LANES * KV_WARP_ROWS;
        u32* words = (u32*)(call.out + index * call.slots) + from / KV_LANES;
        const u32 own = lane * KV_LANES < KV_WARP_ROWS && from + lane * KV_LANES < rows ? words[lane] : 0;
        for (u32 left = __ballot_sync(KV_WARP, own != 0); left; left &= left - 1) {
            const u32 word = __ffs(left) - 1, row = from + word * KV_LANES + lane;
            const bool in = __shfl_sync(KV_WARP, own, word) >> lane & 1;
            u32 null_class = !by.present_class;
            u64 key = 0;
            if (in && kv_present(column, row)) {
                u64 number = kv_number(column, row);
                key = ((by.is_float ? (u64)kv_ordered(number) : number) ^ by.flip) - by.key_min;
                null_class = by.present_class;
            }
            const bool is_same_class = !has_cutoff || null_class == cutoff.null_class;
            const bool stays = is_same_class ? (key & known_bits) <= cutoff.key : null_class < cutoff.null_class;
            const u32 staying = __ballot_sync(KV_WARP, in && stays);
            if (lane == word && staying != own) words[lane] = staying;
            if (!is_counting) continue;
            const bool ties = in && is_same_class && (key & known_bits) == cutoff.key;
            const u32 digit = by.next_shift == KV_CLASS_DIGIT ? null_class : (u32)(key >> by.next_shift) % KV_DIGITS;
            // One lane counts for all with its digit.
            const u32 same = __match_any_sync(KV_WARP, ties ? digit : KV_DIGITS);
            if (ties && lane == __ffs(same) - 1) atomicAdd(counts + digit, __popc(same));
        }
        if (is_counting && by.is_by_chunk) kv_flush_counts(counts, by.next + scope);
    }
    if (is_counting && !by.is_by_chunk) kv_flush_counts(counts, by.next);
}
