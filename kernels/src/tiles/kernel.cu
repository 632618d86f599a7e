// Strided tile copies (weight resharding) and EMA updates. Both sides are one sequence of words, which blocks split equally.
#include "../cuda/device.h"

namespace tiles {

constexpr int THREADS = 256;
// Words per block.
constexpr i64 CHUNK = 16 * THREADS;

// Rows of `columns` words with stride `pitch`; the first word is number `start` of the sequence.
struct Tile {
    i64 at, pitch, columns, start;
};

struct Sequence {
    const Tile *tiles;
    i64 count;
};

struct Table {
    Sequence from, to;
    i64 words;
};

// A cursor over a sequence's words from `first` on. Only the initial seek needs 64-bit divisions.
struct Walk {
    Sequence all;
    Tile current;
    // The next tile's offset in the sequence.
    i64 next;
    i64 first, tile, row, column;

    DEVICE Walk(Sequence all, i64 first) : all(all), first(first), tile(0) {
        for (i64 end = all.count; tile + 1 < end;) {
            const i64 middle = (tile + end) / 2;
            (all.tiles[middle].start <= first ? tile : end) = middle;
        }
        enter();
        row = (first - current.start) / current.columns;
        column = (first - current.start) % current.columns;
    }

    DEVICE void enter() {
        current = all.tiles[tile];
        next = tile + 1 < all.count ? all.tiles[tile + 1].start : i64(1) << 62;
    }

    // Buffer offset of word `first + by`; `by` is less than CHUNK and grows from call to call.
    DEVICE i64 at(u32 by) {
        while (first + by >= next) {
            tile++;
            enter();
            // As if the tile had begun with the first word.
            row = 0;
            column = first - current.start;
        }

        i64 at_row = row, at_column = column + by;
        if (at_column >= current.columns) {
            // At most `by` is left, so 32 bits hold it, and a longer row is not passed again.
            const u32 rest = u32(at_column - current.columns);
            const u32 columns = u32(min_of(current.columns, i64(0xffffffff)));
            at_row += 1 + rest / columns;
            at_column = rest % columns;
        }
        return current.at + at_row * current.pitch + at_column;
    }
};

template <class Each> DEVICE void along(Table table, Each each) {
    const i64 first = i64(blockIdx.x) * CHUNK;
    const u32 count = u32(min_of(CHUNK, table.words - first));
    Walk from(table.from, first), to(table.to, first);
    for (u32 by = threadIdx.x; by < count; by += THREADS) each(from.at(by), to.at(by));
}

struct Move {
    Table table;
    const void *from;
    void *to;
    // Bytes of a word.
    i64 word;
};

struct alignas(16) Sixteen { u64 x[2]; };

template <class Word> DEVICE void move(const Move &a) {
    const Word *from = static_cast<const Word *>(a.from);
    Word *to = static_cast<Word *>(a.to);
    along(a.table, [&](i64 source, i64 target) { to[target] = from[source]; });
}

struct Blend {
    Table table;
    Floats from;
    float *exact;
    // Low-precision copy of `exact`; absent if its `start` is null.
    Floats rounded;
    float rate;
};

}  // namespace tiles

KERNEL(tiles_move, tiles::THREADS, tiles::Move) {
    switch (a.word) {
        case 16: return tiles::move<tiles::Sixteen>(a);
        case 8: return tiles::move<u64>(a);
        case 4: return tiles::move<u32>(a);
        default: return tiles::move<u16>(a);
    }
}

KERNEL(tiles_blend, tiles::THREADS, tiles::Blend) {
    tiles::along(a.table, [&](i64 source, i64 target) {
        const float now = interpolate(a.exact[target], a.from.get(source), a.rate);
        a.exact[target] = now;
        if (a.rounded.start) a.rounded.set(target, now);
    });
}
